"""The built site's search finds the page that answers an everyday question."""

import json
import shutil
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest
from tools import search, site

from testbed.waiting import TIMEOUT, eventually

from .pages import ROOT

QUESTIONS = {
    "retry with exponential backoff": "how-to/retries",
    "enqueue in the same transaction sqlalchemy": "how-to/transactions",
    "docker kubernetes health check": "containers",
    "send errors to sentry": "how-to/monitoring",
    # No page has "unreliable", "nightmare" or "spreadsheet".
    "retry unreliable job with backoff": "how-to/retries",
    "cancel nightmare spreadsheet job": "how-to/cancel",
}


def test_keywords_belong_to_pages_that_exist():
    assert set(search.KEYWORDS) <= set(site.sources().values())


@pytest.fixture(scope="module")
def built_site(tmp_path_factory):
    project = tmp_path_factory.mktemp("site")
    shutil.copy(ROOT / "mkdocs.yml", project)
    for name in ("docs", "src", "tools", "pyproject.toml"):
        (project / name).symlink_to(ROOT / name)
    return site.build(project)


@pytest.fixture
def site_url(built_site):
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=built_site)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def first_results(page, question):
    """Types the question into the search box, and returns the links of the first three results."""
    page.get_by_role("combobox").fill(question)
    links = page.locator("ol a[href*='?h=']")
    eventually(links.count, f"nothing is found for {question!r}")
    return [link.get_attribute("href") for link in links.all()[:3]]


@pytest.mark.slow
def test_questions_find_their_page_and_no_page_for_contributors(built_site, site_url, browser):
    locations = {section["location"] for section in json.loads((built_site / "search.json").read_text())["items"]}
    assert "tutorial.html" in locations
    for name in ("architecture", "contributing", "benchmarks", "soaks"):
        assert f"{name}.html" not in locations

    page = browser.new_page()
    page.set_default_timeout(TIMEOUT * 1000)
    for question, answer in QUESTIONS.items():
        page.goto(f"{site_url}/index.html")
        page.locator(".md-search__button").click()
        results = first_results(page, question)
        assert any(link.startswith(f"{site_url}/{answer}.html") for link in results), (question, results)
