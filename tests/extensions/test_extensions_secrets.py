"""A secret's plain text is in no store, no log, no report to Sentry, no command's output and no page."""

import os
import re
from pathlib import Path

import httpx
import pytest

from postroom import Secret
from postroom.base.wire.codec import to_json
from postroom.base.wire.reserved_names import SCHEDULES
from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT
from testbed.written import whole_lines
from tests import forked
from tests.extensions.conftest import SAAS
from tests.extensions.stores import stored_bytes

PASSWORD, TOKEN = "blue-teapot-7", "green-kettle-42"
MAX_PAGES = 120


def pages_of_dashboard(stage):
    server = stage.start("-u", "-m", "postroom", "dashboard", "--app", SAAS, "--listen", str(free_ports(1)[0]))
    stage.until(lambda: "http://" in stage.log(server))
    pending = [httpx.URL(re.search(r"http://\S+", stage.log(server))[0])]
    with httpx.Client(follow_redirects=True, timeout=TIMEOUT) as client:
        for url in pending:
            page = client.get(url)
            yield page.text
            links = (
                page.url.join(link.replace("&amp;", "&"))
                for link in re.findall(r'<a [^>]*href="(/[^"#]*)', page.text)
            )
            pending += [link for link in dict.fromkeys(links) if link not in pending][: MAX_PAGES - len(pending)]


@pytest.mark.slow
def test_no_plain_text_after_a_success_a_retry_a_dead_letter_and_a_replay(anywhere, saas, request, monkeypatch):
    def command(*words):
        result = forked.run(["-m", "postroom", *words, "--app", SAAS], Path.cwd(), os.environ)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def lengths():
        return whole_lines(anywhere.folder / "lengths")

    account = saas.Account(email="ada@example.com", password=PASSWORD)
    with saas.Session.begin() as session:  # through the outbox
        ids = [saas.sign_up.with_options(connection=session).enqueue(account, TOKEN, fails) for fails in (0, 1, 2, 2)]
    flow_id = saas.onboard.enqueue(account)
    saas.sign_up.with_options(delay=3600).enqueue(account, TOKEN, 0)
    saas.schedules.set("weekly", saas.sign_up, {"account": account, "token": TOKEN, "fails": 0}, every="300d")
    anywhere.publish("sign_up", to_json({"token": Secret(TOKEN)}))  # as if a deploy had added parameters
    with monkeypatch.context() as for_the_worker:
        for_the_worker.setenv("SAAS_SENTRY", "1")
        anywhere.consumer("--all", app=SAAS)
    anywhere.until(lambda: len(lengths()) == 3 and len(anywhere.dead("sign_up")) == 3)
    reports = (anywhere.folder / "sentry").read_text()  # It is among the stored bytes.
    assert all(text in reports for text in ("Undecodable", "no luck", '"vars"'))
    anywhere.open_gate()
    command("dead", "requeue", "sign_up", ids[2])
    anywhere.until(lambda: saas.schedules.get("weekly"))
    for event_id in (*ids[:3], saas.schedules.run_now("weekly")):
        assert saas.sign_up.result(event_id, TIMEOUT) == account
    assert sorted(lengths()) == ["13 15"] * 4 + ["13 flow"]
    anywhere.until(lambda: ids[0] in command("search", "ada@example.com"))

    texts = [command("job", event_id) for event_id in (*ids, flow_id)]
    texts += [command("dead", "show", "sign_up", ids[3]), command("search", "--queue", SCHEDULES), command("doctor")]
    assert '"password": "**********"' in texts[0]
    pages = []
    if anywhere.url.startswith("sqlite"):  # The dashboard masks what any broker gives it in the same way.
        pages = list(pages_of_dashboard(anywhere))
        assert any("password" in page and "**********" in page for page in pages)
        assert any("weekly" in page and "run time" in page for page in pages)
    shown = [re.sub(r"(?s)<textarea.*?</textarea>", "", text) for text in (*texts, *pages)]
    assert [text for text in shown if "postroom-secret" in text] == []
    stored = list(stored_bytes(anywhere, request))
    assert any(b"postroom-secret" in content for content in stored)
    for secret in (PASSWORD, TOKEN):
        assert not any(secret.encode() in content for content in stored)
        assert not any(secret in text for text in (*texts, *pages, anywhere.log()))
