"""The dashboard's pages about flows, on a real broker in memory."""

import re
import time
from functools import partial
from typing import Any

import pytest
from checks.clients import confirm, dashboard_site, get_html, own_jobs, root, staff
from checks.sample_jobs import charge, failing, offered, pack, parcel, sent
from django.core.management import call_command
from django.test import Client

from postroom import flow, notify_flow
from postroom.base.formatting import format_precise_duration
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.core.history.store import store_of
from postroom.core.runtime.runtime import broker
from postroom.operate.events.flow_details import inspect_flow

__all__ = ["dashboard_site", "offered", "own_jobs", "parcel", "root", "staff"]

PAGE = "/queues/queue/parcels/flow/?id="


def test_a_flow_is_notified_and_run_on_from_its_failed_step(
    root: Client, postroom: Any, parcel: str, caplog: Any
) -> None:
    page = get_html(root, "/queues/queue/parcels/flows/")
    assert "waiting</span> notification &lt;i&gt;address" in page
    (address,) = re.findall(r'href="([^"]+\?id=[^"]+)"', page)
    assert "&quot;ada has paid&quot;" in get_html(root, address)
    wrong = root.post(address, {"flow": parcel, "do": "notify", "notification": "<i>address", "value": "[<b>"})
    assert "this is not JSON" in wrong.content.decode()
    assert "\n[&lt;b&gt;</textarea>" in wrong.content.decode()
    given = {"flow": parcel, "do": "notify", "notification": "<i>address", "value": '{"street": 5}'}
    assert "was sent" in root.post(address, given, follow=True).content.decode()
    postroom.drain(raises=False)
    assert sent[-1] == {"street": 5}

    page = get_html(root, address)
    assert "LookupError: no parcel &lt;b&gt; for ada" in page
    assert "in pack" in page
    assert "<strong>pack</strong>" in page
    assert "Dead: step pack: LookupError" in page
    assert "dead</span> step pack: LookupError: no parcel" in get_html(root, "/queues/queue/parcels/flows/")
    failing.clear()
    assert "waits for a worker" in root.post(address, {"flow": parcel, "do": "requeue"}, follow=True).content.decode()
    assert "has requeued flow parcel/7&8 of parcels" in caplog.text
    postroom.drain()
    assert ">Succeeded<" in get_html(root, address)


def test_the_actions_and_the_payloads_of_a_flow_need_their_permissions(
    staff: Client, root: Client, postroom: Any, parcel: str
) -> None:
    address = f"{PAGE}parcel"  # its beginning
    page = get_html(staff, address)
    assert "Waiting: notification" in page
    assert "has paid" not in page
    assert "<button" not in page.partition("data-live")[2]
    assert staff.post(address, {"flow": parcel, "do": "cancel"}).status_code == 403
    failing[:] = ["secret"]
    root.post(address, {"flow": parcel, "do": "notify", "notification": "<i>address", "value": ""})
    postroom.drain(raises=False)
    assert sent[-1] is None
    for path in (address, "/queues/queue/parcels/flows/"):
        assert "LookupError" in get_html(staff, path)
        assert "secret" not in get_html(staff, path)


def test_a_flow_that_waits_shows_its_progress(root: Client, staff: Client, offered: str) -> None:
    for path in (offered, "/queues/queue/offers/flows/", "/queues/event/offers/?id=offer-1"):
        assert "1 of 4: the &lt;quote&gt; is out" in get_html(root, path)
        assert "1 of 4" in get_html(staff, path)
        assert "is out" not in get_html(staff, path)


def test_a_flow_that_waits_is_seen_and_cancelled(root: Client, postroom: Any, parcel: str) -> None:
    assert "1 waiting flow<" in get_html(root, "/queues/")
    assert "1 waiting flow<" in get_html(root, "/queues/queue/parcels/")
    answer = root.post(PAGE, {"flow": parcel, "do": "cancel"}, follow=True).content.decode()
    assert "The flow was cancelled." in answer
    assert re.search(r'"verdict warning"[^>]*>Cancelling: it will run once more to undo', answer)
    assert answer.count("once more") == 1
    assert "Notify" not in answer
    assert 'value="cancel"' not in answer
    postroom.drain()
    assert "Cancelled<" in get_html(root, f"{PAGE}parcel/7%268")
    assert "has changed. Reload its page" in root.post(PAGE, {"flow": parcel, "do": "cancel"}).content.decode()
    assert "No flow is in progress" in get_html(root, "/queues/queue/parcels/flows/")
    assert "There is no flow" in get_html(root, f"{PAGE}nobody")


def test_a_flow_that_has_just_ended_keeps_its_steps(
    root: Client, postroom: Any, parcel: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    root.post(PAGE, {"flow": parcel, "do": "cancel"})
    postroom.drain()
    store_type = type(store_of(broker()))
    find = store_type.find
    written_at = time.monotonic() + 0.3  # A worker writes to the history a moment after the end.

    def find_once_written(*arguments: Any, **filters: Any) -> list[Any]:
        return find(*arguments, **filters) if time.monotonic() > written_at else []

    monkeypatch.setattr(store_type, "find", find_once_written)
    page = get_html(root, f"{PAGE}parcel/7%268")
    assert "<strong>wait_for &lt;i&gt;address</strong>" in page
    assert "Enqueued" in page


def test_a_flow_without_an_action_has_no_card_for_actions(root: Client, postroom: Any) -> None:
    broker().publish("parcels", [Message("parcel-9", b'"eve"', {}, time.time())], 0, 30)
    page = get_html(root, f"{PAGE}parcel-9")
    assert "waits for a worker" in page
    assert 'id="actions"' not in page


def test_a_flow_whose_step_has_failed_is_tried_again_now(root: Client, postroom: Any, parcel: str) -> None:
    failed = Message("parcel-9", b'"eve"', {h.ATTEMPTS: 1, h.LAST_ERROR: "ValueError: no eve"}, time.time())
    broker().publish("parcels", [failed], 3600, 30)
    assert "after ValueError: no eve" in get_html(root, f"{PAGE}parcel-9")
    assert "waits for a worker" in root.post(PAGE, {"flow": "parcel-9", "do": "retry"}, follow=True).content.decode()
    assert [each.id for each in broker().peek("parcels", 9)] == ["parcel-9"]


def test_any_awaited_name_is_notified(root: Client, postroom: Any, offered: str) -> None:
    assert '<option value="accepted">accepted</option><option value="&lt;declined&gt;">' in get_html(root, offered)
    given = {"flow": "offer-1", "do": "notify", "notification": "<declined>"}
    assert '"&lt;declined&gt;" selected' in root.post(offered, {**given, "value": "["}).content.decode()
    root.post(offered, {**given, "value": "7"})
    postroom.drain()
    assert sent[-1] == ("<declined>", 7)


def test_a_flow_runs_again_from_a_step(staff: Client, root: Client, postroom: Any, offered: str, caplog: Any) -> None:
    page = get_html(root, offered)
    assert '<option value="partial">partial (checks.sample_jobs:quote)</option>' in page
    (version,) = re.findall(r'name="version" value="([^"]+)"', page)
    given = {"flow": "offer-1", "do": "rewind", "step": "partial", "version": version}
    assert "Run again" not in get_html(staff, offered)
    assert staff.post(offered, given).status_code == 403
    assert "no checkpoint of a step" in root.post(offered, {**given, "step": ""}).content.decode()
    assert "will run again from that step." in root.post(offered, given, follow=True).content.decode()
    assert "has rewound flow offer-1 of offers to step partial" in caplog.text
    postroom.drain(timeouts=False)
    assert "has changed. Reload its page" in root.post(offered, given).content.decode()  # as after a double click
    postroom.drain(timeouts=False)
    assert sent == ["a quote for ada"] * 2


def test_a_timer_is_shown_with_its_flow(root: Client, offered: str) -> None:
    assert "timeouts are not counted" in get_html(root, "/queues/queue/offers.signals/")
    page = get_html(root, "/queues/queue/offers.signals/waiting/")
    assert f'href="{offered}"><b>offers: timeout</b>' in page
    assert "due <time" in page
    assert "Run now" not in page


def test_the_list_says_that_it_ignores_a_state(root: Client, offered: str) -> None:
    html = get_html(root, "/queues/flows/?state=retrying")
    assert "cannot filter by “retrying”" in html
    assert 'href="/queues/search/?state=retrying"' in html
    assert "cannot filter" not in get_html(root, "/queues/flows/?state=waiting")


def test_attempts_are_not_counted_as_jobs(root: Client, offered: str) -> None:
    assert re.search(r"<h2>\d+ attempts?</h2>", get_html(root, "/queues/search/?state=suspended"))
    assert re.search(r"<h2>\d+ jobs?</h2>", get_html(root, "/queues/search/?state=waiting"))


def test_browsing_creates_no_queue_for_steps(root: Client, offered: str) -> None:
    for queue in ("offers", "offers.steps", "offers.signals"):
        get_html(root, f"/queues/queue/{queue}/")
    assert not {"offers.steps.steps", "offers.signals.steps"}.intersection(broker().queues())


def test_a_notification_that_is_set_aside_is_shown(staff: Client, root: Client, postroom: Any, capsys: Any) -> None:
    flow("approvals")(lambda run: run.wait_for("approved", type=dict[str, bool])).with_options(job_id="7").enqueue()
    notify_flow("approvals", "7", "approved", {"ada": "yes"})
    notify_flow("approvals", "7", "paid")
    postroom.drain()
    address = "/queues/queue/approvals/flow/?id=7"
    assert re.search(
        r'"verdict warning"[^<]*one is set aside, because .*does not fit the type', get_html(root, address)
    )
    assert "one is set aside, because it does not fit<" in get_html(staff, address)
    page = get_html(root, address)
    rows = re.findall(r'<li class="(\w+)">\s*<div><strong>notification (\w+).*?<span>(\D+) \d', page, re.DOTALL)
    assert rows == [("warning", "approved", "set aside"), ("neutral", "paid", "not taken")]
    call_command("postroom", "flows", "approvals", "7")
    assert re.search("notification approved .* set aside", capsys.readouterr().out)


@pytest.mark.usefixtures("own_jobs")
def test_a_flow_whose_dead_letter_was_dropped_is_dropped(root: Client, postroom: Any, capsys: Any) -> None:
    @flow("returns", max_attempts=1)
    def take_back(run: Any) -> None:
        run.wait_for("arrived")
        raise LookupError

    flow_id = take_back.enqueue()
    postroom.drain()
    notify_flow("returns", flow_id, "arrived")
    postroom.drain(raises=False)
    page = confirm(root, f"/queues/search/drop/?q={flow_id}")
    assert re.findall(r'class="badge (\w+)"', page) == ["dropped"]
    assert 'class="badge dropped"' in get_html(root, f"/queues/event/returns/?id={flow_id}")
    assert ">Dropped<" in get_html(root, f"/queues/queue/returns/flow/?id={flow_id}")
    assert take_back.status(flow_id).phase == "dropped"
    call_command("postroom", "flows", "returns", flow_id)
    assert re.search("state +dropped", capsys.readouterr().out)


@pytest.mark.medium
@pytest.mark.usefixtures("own_jobs")
def test_the_time_of_a_parallel_step_leaves_out_the_wait_for_its_requeue(root: Client, postroom: Any) -> None:
    failing[:] = ["no carrier"]
    hesitation = 0.3

    @flow("deliveries", max_attempts=1)
    def deliver(run: Any) -> None:
        run.all(partial(pack, "ada"), partial(charge, "ada"))

    flow_id = deliver.enqueue()
    postroom.drain(raises=False)
    time.sleep(hesitation)
    failing.clear()
    address = f"/queues/queue/deliveries/flow/?id={flow_id}"
    root.post(address, {"flow": flow_id, "do": "requeue"})
    postroom.drain()
    (step,) = inspect_flow(broker(), "deliveries", flow_id).steps
    packing = step.parts[0]
    attempts = store_of(broker()).find(id=packing.item_id)
    assert len(attempts) == 2
    assert packing.timing.seconds == pytest.approx(sum(attempt.seconds for attempt in attempts))
    assert packing.timing.ended - packing.timing.started > hesitation
    page = get_html(root, address)
    assert step.slowest_summary.removeprefix("slowest") in page
    assert f"<span>{format_precise_duration(packing.timing.seconds)}</span>" in page
