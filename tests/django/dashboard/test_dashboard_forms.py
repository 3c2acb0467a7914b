"""The dashboard's forms on every broker: sent twice to two web processes, and double-clicked in a browser."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from html import unescape

import httpx
import pytest
from playwright.sync_api import expect

from postroom.base.wire.message import Message, new_id
from postroom.operate.events.audit import audit_entries
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage
from tests.django.dashboard.server import Dashboard, page

__all__ = ["page"]

pytestmark = pytest.mark.slow

APP = ("--app", "tests.apps.payouts")


@pytest.fixture(
    scope="module",
    params=[
        "sqlite",
        pytest.param("postgresql", marks=pytest.mark.postgres),
        pytest.param("rabbitmq", marks=pytest.mark.rabbitmq),
    ],
)
def stage(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("stage")
    url = f"sqlite:///{folder}/postroom.db"
    if request.param == "postgresql":
        server = request.getfixturevalue("postgres_server")
        server.create("dashboard_forms")
        url = server.address("dashboard_forms")
    elif request.param == "rabbitmq":
        url = request.getfixturevalue("rabbit_node").url
    stage = Stage(folder, url)
    declaration = stage.fork("-m", "postroom", "declare", *APP)
    assert declaration.wait(TIMEOUT) == 0, stage.log(declaration)
    stage.fork("-m", "postroom", "worker", *APP, "--queue", "pay", "--queue", "approve")
    yield stage
    stage.end()


@pytest.fixture(scope="module")
def dashboard(stage):
    return Dashboard(stage, *APP)


def delay(stage, queue, count):
    """Enqueues jobs for tomorrow, and returns their ids."""
    messages = [Message(new_id(), b"{}", {}, time.time()) for _ in range(count)]
    stage.broker.publish(queue, messages, 86400, TIMEOUT)
    return [message.id for message in messages]


def actions(stage, queue):
    return [entry.action for entry in reversed(audit_entries(stage.broker, 100, queue))]


def test_a_form_that_reaches_two_web_processes_at_once_acts_once(stage, dashboard):
    dashboards = [dashboard, Dashboard(stage, *APP)]
    with httpx.Client(timeout=TIMEOUT) as client, ThreadPoolExecutor(4) as pool:
        for each in dashboards:
            client.get(each.login_url)

        def send_repeatedly(page_path, path, **fields):
            """Posts a form four times at once and once afterwards, and returns the one outcome's page."""
            token = re.search(r'name="csrfmiddlewaretoken" value="(.*?)"', client.get(dashboard.url + page_path).text)
            form = {"csrfmiddlewaretoken": token[1], **fields}
            responses = list(pool.map(lambda each: client.post(each.url + path, data=form), dashboards * 2))
            responses.append(client.post(dashboard.url + path, data=form))
            outcomes = {
                (each.status_code, each.headers["location"], each.cookies["postroom_notice"]) for each in responses
            }
            assert len(outcomes) == 1
            html = client.send(responses[-1].next_request).text
            return unescape(re.search(r'id="last-action">(.*?)</p>', html)[1])

        notices = [send_repeatedly("schedules/", "schedules/send_invoices/", name="") for _ in range(2)]
        assert notices[0] != notices[1]
        assert stage.broker.figures("send_invoices").ready == 2
        assert "last-action" not in client.get(f"{dashboard.url}schedules/").text
        assert "was enqueued" in send_repeatedly("enqueue/send_invoices/", "enqueue/send_invoices/")
        assert stage.broker.figures("send_invoices").ready == 3
        queue_page = "queue/send_invoices/"
        assert "paused" in send_repeatedly(queue_page, queue_page, pause="")
        assert "deleted 3" in send_repeatedly(queue_page, queue_page, purge="")
        assert "resumed" in send_repeatedly(queue_page, queue_page, resume="")
    assert actions(stage, "send_invoices") == ["run", "run", "publish", "pause", "purge", "resume"]


def test_a_double_click_cancels_one_job_although_the_page_reloads_between_the_clicks(stage, dashboard, page):
    delay(stage, "remind", 3)
    page.goto(f"{dashboard.url}queue/remind/waiting/")
    buttons = page.get_by_role("button", name="Cancel")
    first_id = buttons.first.get_attribute("value")
    buttons.first.click()
    expect(page.locator("#last-action a")).to_have_attribute("href", f"/event/remind/?id={first_id}")
    expect(buttons).to_have_count(2)

    page.evaluate("addEventListener('submit', () => sessionStorage.submitted = true)")
    buttons.first.hover()
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)
    assert page.evaluate("sessionStorage.submitted") is None
    assert actions(stage, "remind") == ["cancel"]

    second_id = buttons.first.get_attribute("value")
    page.get_by_role("link", name="remind(").first.click()
    page.get_by_role("link", name="Run now …").click()
    expect(page.get_by_role("heading", level=1)).to_have_text("Run 1 job now?")
    assert "Dead letters are" not in page.content()
    page.get_by_role("button", name="Run 1 job now").dblclick()
    expect(page.locator("#last-action")).to_have_text("1 job set to run now. Show the job")
    assert actions(stage, "remind") == ["cancel", "retry"]
    assert audit_entries(stage.broker, 1, "remind")[0].what == f"made 1 job of remind ({second_id}) due"


def test_an_update_does_not_make_a_form_a_new_one(dashboard, page):
    page.clock.install()
    page.goto(f"{dashboard.url}schedules/")
    token = page.locator("[data-live] [name=csrfmiddlewaretoken]").first
    before = token.input_value()
    token.evaluate("field => field.form.dataset.outdated = ''")
    page.clock.fast_forward(11_000)
    page.locator("[data-outdated]").wait_for(state="detached")
    assert token.input_value() == before


def test_an_edited_dead_letter_and_its_replacement_are_linked(stage, dashboard, page):
    page.goto(f"{dashboard.url}enqueue/pay/")
    page.get_by_label("amount").fill(" -5 ")
    page.get_by_role("button", name="Enqueue").dblclick()
    page.wait_for_url("**/event/**")
    old_url = page.url
    page.get_by_role("link", name="See others with this error").click()
    page.get_by_text("Edit and requeue …").click()
    page.get_by_label("Payload, as JSON").fill(' {"amount": 5} ')
    page.get_by_role("button", name="Requeue with this payload").dblclick()
    page.get_by_role("link", name="Show the job").click()
    expect(page.locator("#state .badge")).to_have_text("succeeded", timeout=TIMEOUT * 1000)
    new_url = page.url
    assert actions(stage, "pay") == ["publish", "requeue"]

    page.goto(old_url)
    expect(page.locator("#state .badge")).to_have_text("cancelled")
    expect(page.get_by_role("link", name="Run again")).to_have_count(0)
    expect(page.locator("#attempts li strong")).to_have_text(["Attempt 1: dead"])
    page.locator("#replaced a").click()
    page.wait_for_url(new_url)


def test_a_refused_notification_stays_through_updates(stage, dashboard, page):
    if stage.broker.results is None:
        pytest.skip("on RabbitMQ, a flow needs a separate database for its checkpoints")
    page.goto(f"{dashboard.url}enqueue/approve/")
    page.get_by_label("order").fill("7")
    page.get_by_role("button", name="Enqueue").click()
    page.get_by_role("link", name="Steps of this flow").click()
    page.get_by_text("Notify …").click()
    value = page.get_by_label("as JSON")
    value.fill("[1")
    page.get_by_role("button", name="Notify").click()
    expect(value).to_have_attribute("aria-invalid", "true")
    page.evaluate("document.querySelector('#flow').dataset.outdated = ''")
    page.locator("[data-outdated]").wait_for(state="detached")
    expect(value).to_have_value("[1")
    expect(value).to_have_accessible_description(re.compile("not JSON"))
    value.fill(" ")
    page.get_by_role("button", name="Notify").dblclick()
    page.get_by_text("The notification was sent.").wait_for()
    assert actions(stage, "approve") == ["publish", "notify"]
