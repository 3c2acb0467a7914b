"""The site has every page, and what is generated for it is current."""

from pathlib import Path

import pytest
from tools import api, commands, contents, site

from .pages import ROOT, links, pages


def test_each_page_is_in_the_navigation_once() -> None:
    places = site.sources()
    expected = {*pages(), *ROOT.glob("examples/*/README.md")}
    listed = [place for _, section in site.navigation() for place in section.values()]
    assert sorted(listed) == sorted(places[page] for page in expected), "update nav in mkdocs.yml"


def test_the_list_of_contents_is_current() -> None:
    assert contents.PAGE.read_text("utf-8") == contents.text(), "run .venv/bin/python -m tools.contents"


@pytest.mark.medium
def test_the_reference_of_the_commands_is_current() -> None:
    assert commands.PAGE.read_text("utf-8") == commands.text(), "run .venv/bin/python -m tools.commands"


@pytest.mark.medium
def test_the_api_reference_is_current() -> None:
    for page, text in api.texts().items():
        assert page.read_text("utf-8") == text, "run .venv/bin/python -m tools.api"


@pytest.mark.slow
def test_assistants_get_markdown_with_working_links(tmp_path: Path) -> None:
    site.stage(tmp_path)
    site.write_for_assistants(tmp_path, tmp_path)
    assert "reference/api.md" in links(tmp_path / "llms.txt")
    for page in (tmp_path / "llms.txt", *tmp_path.rglob("*.md")):
        for link in links(page):
            assert ":" in link or (page.parent / link.partition("#")[0]).exists(), f"{page}: {link}"
    reference = (tmp_path / "reference/api/jobs.md").read_text("utf-8")
    assert reference in (tmp_path / "llms-full.txt").read_text("utf-8")
