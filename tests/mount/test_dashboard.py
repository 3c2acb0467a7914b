"""The dashboard in FastAPI and Flask, behind real web servers."""

import re

import pytest
from playwright.sync_api import Browser

from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage
from tests.mount.conftest import Site
from tests.mount.forms import form_of


@pytest.fixture(scope="module", autouse=True)
def _queues(stage: Stage) -> None:
    for queue in ("plain", "forged", "clicked", "email"):
        stage.publish(queue, {"n": "confidential"})


@pytest.mark.slow
def test_the_login_and_the_three_permissions_decide(site: Site) -> None:
    with site.client() as nobody, site.client("customer") as customer:
        assert nobody.get("/queues/dead/").headers["Location"] == "/login"
        assert customer.get("/queues/").status_code == 403
    with site.client("staff") as staff, site.client("root") as root:
        assert "permission to see the payloads" in staff.get("/queues/queue/plain/waiting/").text
        site.stage.until(lambda: "confidential" in root.get("/queues/queue/plain/waiting/").text)
        assert "confidential" not in root.get("/queues/queue/email/waiting/").text
        form = form_of(root.get("/queues/queue/plain/"), purge="")
        root.cookies.set("who", "staff")
        assert "permission to change" in root.post("/queues/queue/plain/", data=form).text
        assert staff.get("/queues", follow_redirects=True).url.path == "/queues/"
        for missing in ("nothing", "queue/none/", "static/postroom/%2E%2E/%2E%2E/apps.py"):
            assert staff.get(f"/queues/{missing}").status_code == 404
    assert not site.stage.empty("plain")


@pytest.mark.slow
def test_a_reason_for_a_burial_needs_the_payload_permission(site: Site) -> None:
    (event,) = site.stage.publish("orders", {"do": "bury"})
    consumer = site.stage.consumer("--queue", "orders", app="tests.apps.recorded")
    site.stage.until(lambda: event in site.stage.reasons("orders"))
    assert site.stage.stop(consumer) == 0
    address = f"/queues/event/orders/?id={event}"
    with site.client("staff") as staff, site.client("root") as root:
        site.stage.until(lambda: "McDonald: no card" in root.get(address).text)
        assert "McDonald" not in staff.get(address).raise_for_status().text


@pytest.mark.medium
def test_a_forged_form_changes_nothing(site: Site) -> None:
    address = "/queues/queue/forged/"
    with site.client("root") as root, site.client("root") as other:
        form, others = form_of(root.get(address), purge=""), form_of(other.get(address), purge="")
        for data, headers in [
            ({"purge": ""}, {}),
            (others, {}),
            ({**form, "csrfmiddlewaretoken": "é.é"}, {}),
            (form, {"Origin": "https://elsewhere.example.com"}),
            (form, {"Origin": "null"}),
            (form, {"Sec-Fetch-Site": "same-site"}),
            (form, {"Cookie": "who=root"}),
        ]:
            assert "Nothing was changed" in root.post(address, data=data, headers=headers).text
    assert not site.stage.empty("forged")


@pytest.mark.slow
def test_another_process_accepts_the_form_behind_a_proxy_with_a_path_and_tls(site: Site) -> None:
    proxied = Site(site.stage, site.kind, "/shop")
    with site.client("root") as root, proxied.client("root") as behind:
        form = form_of(root.get("/queues/queue/plain/"), pause="")
        page = behind.get("/queues/", headers={"X-Forwarded-Proto": "https"})
        assert re.search("Path=/shop/queues/;.*Secure", page.headers["Set-Cookie"])
        links = re.findall(r'(?:href|src)="([^#?].*?)"', page.text)
        assert "/shop/queues/static/postroom/page.css" in links
        for link in links:
            assert link.startswith("/shop/queues/")
            assert behind.get(link.removeprefix("/shop")).status_code == 200
        cookie = f"who=root; postroom_csrf={root.cookies['postroom_csrf']}"
        headers = {"Cookie": cookie, "Host": "example.com", "Origin": "https://example.com"}
        answer = behind.post("/queues/queue/plain/", data=form, headers=headers)
        assert answer.headers["Location"] == "/shop/queues/queue/plain/"
        assert behind.get("/live/token").json()["url"] == "/shop/live/"
    assert site.stage.broker.figures("plain").paused
    assert "dashboard: root@example.com has paused plain" in site.stage.log(proxied.process)
    site.stage.broker.resume("plain")
    site.stage.stop(proxied.process)


def test_the_dashboard_works_in_a_browser(site: Site, browser: Browser) -> None:
    with browser.new_context() as context:
        context.set_default_timeout(TIMEOUT * 1000)
        context.add_cookies([{"name": "who", "value": "root", "url": site.url}])
        page = context.new_page()
        with page.expect_response(lambda response: "?live" in response.url) as refreshed:
            page.goto(f"{site.url}/queues/")
        assert refreshed.value.ok
        page.get_by_role("link", name="clicked").first.click()
        page.get_by_text("Pause …").click()
        page.get_by_role("button", name="Pause").click()
        page.get_by_role("button", name="Resume", exact=True).wait_for()
    assert site.stage.broker.figures("clicked").paused
    site.stage.broker.resume("clicked")
