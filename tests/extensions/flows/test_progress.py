"""A flow's last progress outlasts its deliveries."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from postroom import AsyncRun, Drop, Progress, Retry, current_job, flow, list_flows, notify_flow
from postroom.base.wire import event
from postroom.cli.main import main
from postroom.core.runtime.runtime import broker
from postroom.operate.events.flow_details import inspect_flow
from postroom.operate.events.flows import summarize_flow
from postroom.operate.events.story import event_story
from tests.extensions.flows.effects import broken, do

HALF = Progress(5, 10, "half")


def report_half():
    current_job().progress(5, 10, "half")


def not_yet():
    raise Retry(after=3000)


def drop(run):
    raise Drop("it is not needed")


def pause(run):
    run.step(lambda: broker().pause("export"))
    run.step(do, "later")


ENDINGS = {
    "sleeping": lambda run: run.sleep(3000),
    "waiting": lambda run: run.wait_for("paid"),
    "retrying": lambda run: run.step(not_yet),
    "ready": pause,
    "dead": lambda run: run.step(do, "broken"),
    "dropped": drop,
    "succeeded": lambda run: None,
}


@pytest.mark.parametrize("phase", ENDINGS)
def test_the_last_progress_is_shown_in_each_phase(postroom, phase):
    @flow
    def export(run):
        current_job().progress(0, 10)
        run.step(report_half)
        ENDINGS[phase](run)

    broken.add("broken")
    flow_id = export.enqueue()
    postroom.advance(1, raises=False)
    status = export.status(flow_id)
    assert (status.phase, status.progress) == (phase, HALF)
    assert event_story(broker(), "export", flow_id, 5).progress == HALF
    details = inspect_flow(broker(), "export", flow_id)
    assert details.progress == HALF
    assert "5 of 10: half" in summarize_flow(details.flow)


def test_an_async_flow_keeps_its_progress_until_its_next_attempt(postroom):
    @flow
    async def export(run: AsyncRun):
        await run.step(report_half)
        await run.step(not_yet)

    flow_id = export.enqueue()
    postroom.advance(1)
    assert export.status(flow_id).progress == HALF


def test_neither_a_replay_nor_a_restart_takes_the_progress_back(postroom, monkeypatch):
    shown = []
    monkeypatch.setattr(event, "_progress_listeners", [lambda queue, flow_id, progress: shown.append(progress.done)])

    @flow
    def backfill(run, first: int):
        run.sleep(10)
        for number in range(first, first + 3):
            current_job().progress(number, 6)
            run.step(do, number)
            run.sleep(10)
        if first < 4:
            run.restart(4)

    flow_id = backfill.enqueue(1)
    postroom.drain()
    assert shown == sorted(shown)
    assert set(shown) == {1, 2, 3, 4, 5, 6}
    assert backfill.status(flow_id).progress == Progress(6, 6)


def test_a_cancelled_flow_keeps_its_progress_and_the_next_one_has_none(postroom):
    @flow
    def export(run):
        run.wait_for("ready")
        run.step(report_half)
        run.wait_for("never")

    export.with_options(job_id="7").enqueue()
    notify_flow(export, "7", "ready")
    postroom.drain()
    export.cancel("7")
    postroom.drain()
    assert export.status("7").progress == list_flows(export, "cancelled")[0].progress == HALF
    export.with_options(job_id="7").enqueue()
    assert export.status("7").progress is None
    postroom.drain()
    assert export.status("7").progress is None


def test_any_report_from_any_thread_can_be_stored(postroom):
    @flow
    def export(run):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(current_job().progress, 1, float("inf"), "\udc80" + "x" * 500).result()
        run.sleep(3000)

    flow_id = export.enqueue()
    postroom.advance(1)
    assert export.status(flow_id).progress == Progress(1, None, "\\udc80" + "x" * 93 + "…")


@pytest.mark.parametrize(("done", "expected"), [(None, Progress(1, 2, "rows")), (7, Progress(7, None, "rows"))])
def test_parallel_steps_are_counted_unless_the_flow_reports_numbers(postroom, done, expected):
    @flow
    def export(run):
        current_job().progress(done, text="rows")
        run.all(partial(do, "row"), not_yet)

    flow_id = export.enqueue()
    postroom.advance(1)
    assert export.status(flow_id).progress == expected


@pytest.mark.parametrize("has_ended", [False, True])
def test_an_erasure_finds_the_text_of_the_progress(postroom, has_ended):
    @flow
    def export(run):
        current_job().progress(text="mailing ada@example.com")
        if not has_ended:
            run.wait_for("never")

    flow_id = export.enqueue()
    postroom.drain()
    for _ in range(2):  # The first erasure only cancels a flow that waits.
        main(["erase", "ada@example.com", "--yes"])
        postroom.drain()
    assert export.status(flow_id).progress is None
