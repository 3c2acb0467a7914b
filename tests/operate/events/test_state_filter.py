"""Each filter accepts the states that are displayed, and selects the jobs that are displayed so."""

import json
from itertools import combinations
from typing import get_args

import pytest

from postroom import Drop, JobStatus, Run, find_jobs, flow, list_flows
from postroom.base.wire.states import Phase
from postroom.cli.main import main
from postroom.core.runtime.runtime import broker, override
from postroom.errors import PostroomError
from postroom.operate.events.cancel import cancel_waiting_event
from postroom.operate.events.query import SearchQuery
from postroom.operate.events.search import search_events
from postroom.operate.events.state_filter import STATE_CHOICES
from postroom.operate.events.words import hit_phase
from testbed.waiting import TIMEOUT
from tests.operate.events.every_phase import ATTEMPTS, QUEUE, STORED_PHASES, store_every_phase


@pytest.fixture
def stored_jobs(own_registry, tmp_path, monkeypatch):
    monkeypatch.setenv("POSTROOM_BROKER", f"sqlite:///{tmp_path}/postroom.db")
    override(broker=None)

    @flow
    def phases(run: Run, order: int) -> None: ...

    store_every_phase(broker())


def search(*states, text="", limit=100):
    return search_events(broker(), SearchQuery(text, QUEUE, states), limit, TIMEOUT).hits


def printed_ids(capsys, *flags):
    assert main(["search", "--queue", QUEUE, "--json", *flags]) == 0
    return [json.loads(line)["id"] for line in capsys.readouterr().out.splitlines()]


def test_every_phase_of_a_status_is_a_choice():
    assert set(get_args(JobStatus.__annotations__["phase"])) <= set(Phase)
    assert set(Phase) - set(STATE_CHOICES) == {Phase.UNKNOWN}


@pytest.mark.parametrize("text", ["", "is-*"])
def test_a_phase_finds_only_what_is_displayed_so_even_behind_the_limit(stored_jobs, monkeypatch, text):
    if not text:
        monkeypatch.setattr("postroom.operate.events.search_history.RECENT", 1)
    for phase in STORED_PHASES:
        assert [(hit.id, hit_phase(hit)) for hit in search(phase, text=text, limit=1)] == [(f"is-{phase}", phase)]


@pytest.mark.medium
def test_two_states_find_what_either_finds(stored_jobs):
    ids = {state: {hit.id for hit in search(state)} for state in STATE_CHOICES}
    for first, second in combinations(STATE_CHOICES, 2):
        assert sorted(hit.id for hit in search(first, second)) == sorted(ids[first] | ids[second]), (first, second)


def test_the_command_accepts_every_phase(stored_jobs, capsys):
    for phase in STORED_PHASES:
        assert printed_ids(capsys, "--state", phase) == [f"is-{phase}"]
    for phase in ATTEMPTS:
        assert f"is-{phase}" in printed_ids(capsys, "--outcome", phase)
    assert printed_ids(capsys, "--outcome", "cancelled") == ["is-cancelled"]


def test_released_spellings_keep_their_wider_meaning(stored_jobs, capsys):
    delayed_ids = {"is-scheduled", "is-retrying", "is-sleeping"}
    assert set(printed_ids(capsys, "--state", "delayed")) == delayed_ids
    assert {job.id for job in find_jobs(QUEUE, states="delayed")} == delayed_ids
    assert set(printed_ids(capsys, "--state", "flow")) == {"is-sleeping", "is-waiting"}
    assert set(printed_ids(capsys, "--outcome", "dropped")) == {"is-dropped", "is-cancelled"}


def test_find_jobs_accepts_every_phase_outside_the_history(stored_jobs):
    for phase in STORED_PHASES:
        if phase in ATTEMPTS:
            with pytest.raises(PostroomError, match="Only the history"):
                find_jobs(QUEUE, states=phase)
        else:
            assert [job.id for job in find_jobs(QUEUE, states=phase)] == [f"is-{phase}"]


@pytest.mark.parametrize(("phase", "other_phase"), [("scheduled", "retrying"), ("retrying", "scheduled")])
def test_cancelling_one_kind_of_delayed_jobs_spares_the_others(stored_jobs, capsys, phase, other_phase):
    assert printed_ids(capsys, "--state", phase, "--cancel", "--yes") == [f"is-{phase}"]
    assert {hit.id for hit in search("delayed")} == {f"is-{other_phase}", "is-sleeping"}


def test_a_flow_that_is_done_is_found_as_succeeded(own_registry, postroom):
    @flow
    def phases(run: Run, order: int) -> None:
        run.sleep(1)

    flow_id = phases.enqueue(7)
    postroom.drain()
    assert [(listed.id, listed.state) for listed in list_flows(phases, "succeeded")] == [(flow_id, "done")]
    assert [hit.id for hit in search("succeeded")] == [flow_id]
    assert [hit.id for hit in search("succeeded", text=flow_id)] == [flow_id]


def test_a_cancelled_flow_is_not_listed_as_dropped(own_registry, postroom, capsys):
    @flow
    def phases(run: Run, order: int) -> None:
        run.sleep(1)
        if not order:
            raise Drop("there is no order")
        run.wait_for("approval")

    dropped_id = phases.enqueue(0)
    cancelled_id = phases.enqueue(7)
    postroom.drain()
    cancel_waiting_event(broker(), QUEUE, cancelled_id)
    postroom.drain()
    assert printed_ids(capsys, "--state", "cancelled") == [cancelled_id]
    assert printed_ids(capsys, "--outcome", "cancelled") == [cancelled_id]
    assert printed_ids(capsys, "--state", "dropped") == [dropped_id]
    assert set(printed_ids(capsys, "--outcome", "dropped")) == {cancelled_id, dropped_id}
    for flow_id, phase in ((cancelled_id, "cancelled"), (dropped_id, "dropped")):
        assert [hit_phase(hit) for hit in search(*STATE_CHOICES, text=flow_id)] == [phase]
        assert printed_ids(capsys, flow_id, "--state", phase) == [flow_id]
    assert printed_ids(capsys, dropped_id, "--state", "cancelled") == []


def test_the_timer_of_a_waiting_flow_is_not_sleeping(own_registry, postroom):
    @flow
    def phases(run: Run, order: int) -> None:
        run.wait_for("approval", timeout=3600)

    flow_id = phases.enqueue(7)
    postroom.drain(timeouts=False)
    timer = (flow_id, "waiting")
    for state, expected_timers in {"sleeping": [], "waiting": [timer], "delayed": [timer]}.items():
        hits = search_events(broker(), SearchQuery(states=(state,)), 100, TIMEOUT).hits
        assert [(hit.timer_of, hit_phase(hit)) for hit in hits if hit.timer_of] == expected_timers
