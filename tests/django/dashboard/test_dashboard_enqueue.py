"""Running a job by hand, and running one again: in a browser and with the command, on a real worker."""

import pytest
from playwright.sync_api import expect

from postroom.core.history.store import store_of
from postroom.operate.events.audit import audit_entries
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage
from tests.django.dashboard.server import Dashboard, page

__all__ = ["page"]

pytestmark = pytest.mark.slow

APP = ("--app", "tests.apps.exports")


@pytest.fixture(scope="module")
def stage(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stage")
    stage = Stage(folder, f"sqlite:///{folder}/postroom.db")
    stage.fork("-m", "postroom", "worker", *APP)
    stage.until(lambda: "export" in stage.broker.queues())
    yield stage
    stage.end()


@pytest.fixture(scope="module")
def dashboard(stage):
    return Dashboard(stage, *APP)


def finish(stage, queue, call):
    """Enqueues a call for the tenant acme, and returns its id when the history has it."""
    process = stage.start("-c", f"from tests.apps.exports import *; print({call})", TENANT="acme")
    assert process.wait(TIMEOUT) == 0, stage.log(process)
    return recorded(stage, queue, stage.log(process).split()[-1])


def recorded(stage, queue, job_id):
    stage.until(lambda: store_of(stage.broker).find(id=job_id, queues=[queue]))
    return job_id


def effect_of(stage, what, job_id):
    stage.until(lambda: any(effect["id"] == job_id for effect in stage.effects(what)))
    (effect,) = [effect for effect in stage.effects(what) if effect["id"] == job_id]
    return effect


def command(stage, *words):
    process = stage.fork("-m", "postroom", *words, *APP)
    return process.wait(TIMEOUT), stage.log(process).strip()


def id_of_new_job(page):
    page.wait_for_url("**/event/**")
    return page.evaluate("new URLSearchParams(location.search).get('id')")


def test_a_job_is_run_by_hand(stage, dashboard, page):
    page.goto(f"{dashboard.url}queue/export/")
    page.get_by_role("link", name="Enqueue").click()
    page.get_by_label("customer int").fill("</textarea>")
    page.get_by_label("since date").fill("2027-01-02")
    page.get_by_label("Reason").fill("by hand")
    page.get_by_role("button", name="Enqueue").click()
    expect(page.get_by_label("customer")).to_have_accessible_description("customer must be a whole number")
    expect(page.get_by_label("customer")).to_have_value("</textarea>")
    page.get_by_label("customer").fill("4711")
    page.get_by_role("button", name="Enqueue").dblclick()
    job_id = id_of_new_job(page)
    assert effect_of(stage, "export", job_id)["n"] == [4711, "2027-01-02", "Orders", None]
    entries = [entry.what for entry in audit_entries(stage.broker, 100) if entry.reason == "by hand"]
    assert entries == [f"enqueued {job_id} in export"]


def test_a_job_is_run_again_for_its_own_tenant(stage, dashboard, page):
    first = finish(stage, "export", r"export.enqueue(7, date(2027, 1, 2), '12\r\n<b>', ['sum'])")
    page.goto(f"{dashboard.url}event/export/?id={first}")
    page.get_by_role("link", name="Run again").click()
    expect(page.get_by_label("customer")).to_have_value("7")
    page.get_by_label("since").fill("2027-01-03")
    page.get_by_role("button", name="Run again").press("Enter")
    second = id_of_new_job(page)
    effect = effect_of(stage, "export", second)
    assert (effect["n"], effect["tenant"]) == ([7, "2027-01-03", "12\r\n<b>", ["sum"]], "acme")
    assert audit_entries(stage.broker, 1)[0].what == f"run {first} of export again, as {second}"


def test_a_flow_is_run_again_from_its_page(stage, dashboard, page):
    first = finish(stage, "onboard", "onboard.enqueue(8)")
    page.goto(f"{dashboard.url}queue/onboard/flow/?id={first}")
    page.get_by_role("link", name="Run again").click()
    page.get_by_role("button", name="Run again").click()
    second = id_of_new_job(page)
    assert second != first
    assert effect_of(stage, "onboard", second)["n"] == [8]


def test_an_edit_sets_only_the_edited_field_of_a_model(stage, dashboard, page):
    first = finish(stage, "update", "update.enqueue(Changes())")
    page.goto(f"{dashboard.url}enqueue/update/?again={first}")
    page.get_by_label("changes").fill('{"name": "Ada", "email": null}')
    page.get_by_role("button", name="Run again").click()
    assert effect_of(stage, "update", id_of_new_job(page))["n"] == [{"name": "Ada"}]


def test_the_forms_are_accessible_and_fit_a_phone(stage, dashboard, page):
    axe = pytest.importorskip("axe_playwright_python.sync_playwright").Axe()
    first = finish(stage, "export", "export.enqueue(7, date(2027, 1, 2), columns=['sum'] * 20)")
    page.set_viewport_size({"width": 320, "height": 700})
    for address, colors in [("export/", "light"), (f"export/?again={first}", "dark"), ("letters/", "dark")]:
        page.emulate_media(color_scheme=colors)
        page.goto(f"{dashboard.url}enqueue/{address}")
        assert page.evaluate("document.documentElement.scrollWidth") <= 320, address
        audit = axe.run(page)
        assert not audit.response["violations"], audit.generate_report()


@pytest.mark.parametrize(
    ("queue", "name", "argument", "expected"),
    [
        ("letters", "thank", "3", 3),
        ("onboard", "onboard", "4", 4),
        ("refund", "refund", "5", 5),
        ("update", "update", "Changes(name='Ada')", {"name": "Ada"}),
    ],
)
def test_the_command_runs_a_job_again(stage, queue, name, argument, expected):
    first = finish(stage, queue, f"{name}.enqueue({argument})")
    status, second = command(stage, "publish", queue, "--again", first)
    assert status == 0, second
    assert second != first
    effect = effect_of(stage, name, second)
    assert (effect["n"], effect["tenant"]) == ([expected], "acme")
    assert audit_entries(stage.broker, 1)[0].what == f"run {first} of {queue} again, as {second}"


def test_the_arguments_of_an_older_version_are_upgraded(stage):
    first = recorded(stage, "refund", *stage.publish("refund", {"amount": 2}, headers={"postroom-version": 1}))
    _, second = command(stage, "publish", "refund", "--again", first)
    assert effect_of(stage, "refund", second)["n"] == [200]


def test_a_job_is_not_run_again_without_its_whole_arguments(stage):
    not_kept = finish(stage, "forgetful", "forgetful.enqueue(1)")
    cut = finish(stage, "export", "export.enqueue(1, date.today(), 'x' * 100_000)")
    erased = finish(stage, "export", "export.enqueue(1, date.today(), 'ada@example.com')")
    status, output = command(stage, "erase", "ada@example.com", "--yes")
    assert status == 0, output
    for queue, job_id in [("forgetful", not_kept), ("export", cut), ("export", erased)]:
        status, output = command(stage, "publish", queue, "--again", job_id)
        assert status == 1
        assert "cannot be run again: the history has not kept all its arguments" in output
