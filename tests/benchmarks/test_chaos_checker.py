"""The checker of the soak chaos, on made-up histories: each rule can fail, and no exception excuses too much."""

from pathlib import Path

import pytest

from benchmarks.soaks.chaos import report
from benchmarks.soaks.chaos.checker import check
from benchmarks.soaks.chaos.history import (
    Alive,
    Answer,
    Began,
    Cancel,
    Cancelled,
    Ended,
    Fault,
    Harm,
    Letter,
    Publish,
    Requeue,
    State,
    Trouble,
    result_of,
)
from benchmarks.soaks.chaos.plan import Plan
from benchmarks.soaks.chaos.workloads import Workload

ONE, TWO, PUBLISHER, RELAY = "consumer-1", "consumer-2", "publisher-1", "relay-1"
EXECUTOR = 100


class Story:
    """Builds the history of one queue. A run that is done has its effect, and a committed transaction its row."""

    def __init__(self, broker="postgresql", **workload):
        workloads = [Workload(queue="jobs", **workload)]
        self.plan = Plan(7, broker, "postgres", workloads, [ONE, TWO], [PUBLISHER], [RELAY], [], [])
        self.state = State(1000)
        self.records = [self.state]

    def publish(self, event, at=0, outcome="committed", **options):
        self.records.append(Publish(at, event, PUBLISHER, "jobs", **options))
        if outcome is not None:
            self.records.append(Answer(at + 0.01, event, outcome))
        if outcome == "committed" and options.get("transaction"):
            self.state.committed.add(event)
        return self

    def run(self, event, at, until=None, outcome="done", node=ONE, attempt=1):
        run, until = str(len(self.records)), until or at + 0.5
        self.records.append(Began(at, event, run, node, EXECUTOR, attempt))
        self.records.append(Alive(until, run) if outcome == "killed" else Ended(until, run, outcome))
        if outcome == "done":
            self.state.effects[event] = self.state.effects.get(event, 0) + 1
        return self

    def fault(self, harm, at, until=None, nodes=None, pid=0):
        self.records.append(Fault(at, until or at + 0.01, "a_fault", harm, nodes or self.plan.nodes, pid))
        return self

    def cancel(self, event, at, answer):
        self.records += [Cancel(at, event), Cancelled(at + 0.01, event, answer)]
        return self

    def dead(self, event, reason="it failed", crashes=0):
        self.state.dead.append(Letter(event, reason, 1, crashes))
        return self

    def broken(self):
        return sorted({violation.rule for violation in check(self.plan, self.records)})


class TestLost:
    def test_an_event_with_its_effect_is_fine(self):
        assert Story().publish("a").run("a", 1).broken() == []

    def test_a_committed_event_needs_an_effect(self):
        assert Story().publish("a").broken() == ["lost"]

    @pytest.mark.parametrize("outcome", ["unknown", None])
    def test_an_unknown_outcome_allows_both(self, outcome):
        assert Story().publish("a", outcome=outcome).broken() == []
        assert Story().publish("a", outcome=outcome).run("a", 1).broken() == []

    def test_the_publishers_row_decides_an_unknown_outcome(self):
        story = Story().publish("a", outcome=None, transaction=True)
        story.state.committed.add("a")
        assert story.broken() == ["lost"]

    def test_a_failover_may_lose_only_what_the_replica_lacked(self):
        assert Story().publish("a", 11).fault(Harm.REWIND, 10, 12).broken() == []
        assert Story().publish("a", 9).fault(Harm.REWIND, 10, 12).broken() == ["lost"]
        assert Story().publish("a", 13).fault(Harm.REWIND, 10, 12).broken() == ["lost"]
        assert Story().publish("a", 11, transaction=True).fault(Harm.REWIND, 10, 12).broken() == ["lost"]

    def test_a_run_whose_effect_a_failover_has_undone_does_not_count(self):
        story = Story().publish("a", 9).run("a", 11).fault(Harm.REWIND, 10, 12)
        story.state.effects.clear()
        assert story.broken() == ["lost"]

    def test_unique_needs_a_run_of_the_key_after_each_publish(self):
        assert Story(unique=True).publish("a").publish("b", 1).run("b", 2).broken() == []
        assert Story(unique=True).publish("a").run("a", 1, 3).publish("b", 2).broken() == ["lost"]
        assert Story(unique=True).publish("a").publish("b", 1, key="other").run("b", 2).broken() == ["lost"]


class TestPhantom:
    @pytest.mark.parametrize("outcome", ["rolled back", "refused"])
    def test_what_was_not_published_does_not_run(self, outcome):
        assert Story().publish("a", outcome=outcome).broken() == []
        assert Story().publish("a", outcome=outcome).run("a", 1).broken() == ["phantom"]

    def test_nor_does_the_transaction_of_a_killed_publisher(self):
        assert Story().publish("a", outcome=None, transaction=True).run("a", 1).broken() == ["phantom"]


class TestBuried:
    def test_the_last_failure_buries(self):
        assert Story(max_attempts=1).publish("a").run("a", 1, outcome="failed").dead("a").broken() == []

    def test_an_earlier_failure_does_not(self):
        assert Story().publish("a").run("a", 1, outcome="failed").dead("a").broken() == ["buried"]

    def test_a_letter_needs_a_reason(self):
        assert Story().publish("a").run("a", 1, outcome="buried").dead("a", reason="").broken() == ["buried"]

    @pytest.mark.parametrize("harm", [Harm.DISCONNECT, Harm.KILL, Harm.STOP])
    def test_an_event_that_never_ran_is_not_buried(self, harm):
        assert Story(max_attempts=1).publish("a").fault(harm, 1).dead("a", crashes=1).broken() == ["buried"]

    def test_a_killed_executor_counts_as_a_crash(self):
        story = Story(max_attempts=1).publish("a").run("a", 1, outcome="killed").dead("a", crashes=1)
        assert story.broken() == ["buried"]
        assert story.fault(Harm.KILL_EXECUTOR, 1.5, nodes=[ONE], pid=EXECUTOR).broken() == []


class TestAttempts:
    def test_an_attempt_follows_a_failure(self):
        assert Story().publish("a").run("a", 1, outcome="failed").run("a", 2, attempt=2).broken() == []
        assert Story().publish("a").run("a", 2, attempt=2).broken() == ["attempts"]

    def test_max_attempts_holds(self):
        story = Story(max_attempts=1).publish("a").run("a", 1, outcome="failed").run("a", 2, attempt=2)
        assert story.broken() == ["attempts"]


class TestDuplicate:
    def twice(self, broker="postgresql", **options):
        return Story(broker).publish("a", 20, **options).run("a", 21, 22).run("a", 60, node=TWO)

    def test_it_needs_a_reason(self):
        assert self.twice().broken() == ["duplicate"]

    @pytest.mark.parametrize("harm", [Harm.KILL, Harm.KILL_EXECUTOR, Harm.DISCONNECT, Harm.EXPIRE, Harm.REWIND])
    def test_a_fault_is_one_only_at_that_time_and_place(self, harm):
        assert self.twice().fault(harm, 22.1, nodes=[ONE], pid=EXECUTOR).broken() == []
        assert self.twice().fault(harm, 22.1, nodes=["consumer-3"]).broken() == ["duplicate"]
        assert self.twice().fault(harm, 10, nodes=[ONE]).broken() == ["duplicate"]
        assert self.twice().fault(harm, 40, nodes=[ONE], pid=EXECUTOR).broken() == ["duplicate"]
        assert self.twice().fault(harm, 60.1, nodes=[TWO], pid=EXECUTOR).broken() == ["duplicate"]

    @pytest.mark.parametrize("harm", [Harm.STALL, Harm.STOP])
    def test_a_short_freeze_or_a_graceful_stop_is_none(self, harm):
        assert self.twice().fault(harm, 21.5, 23).broken() == ["duplicate"]

    def test_a_frozen_consumer_has_not_acknowledged_yet(self):
        assert self.twice().fault(Harm.STALL, 22, 39, [ONE]).fault(Harm.KILL, 40, nodes=[ONE]).broken() == []

    def test_one_fault_explains_one_run(self):
        assert self.twice().run("a", 70).fault(Harm.KILL, 22, nodes=[ONE]).broken() == ["duplicate"]

    def test_a_killed_relay_explains_only_events_of_the_outbox(self):
        assert self.twice("rabbitmq", transaction=True).fault(Harm.KILL, 21, nodes=[RELAY]).broken() == []
        assert self.twice("rabbitmq").fault(Harm.KILL, 21, nodes=[RELAY]).broken() == ["duplicate"]
        assert self.twice(transaction=True).fault(Harm.KILL, 21, nodes=[RELAY]).broken() == ["duplicate"]

    def test_a_requeued_letter_runs_again(self):
        story = Story().publish("a").run("a", 1, outcome="buried").run("a", 3)
        assert story.broken() == ["duplicate"]
        story.records.append(Requeue(2, "a"))
        assert story.broken() == []

    def test_a_letter_that_was_stored_twice_is_requeued_twice(self):
        story = Story().publish("a").run("a", 1, outcome="buried").fault(Harm.DISCONNECT, 1.5)
        story.records.append(Requeue(3, "a"))
        assert story.run("a", 2, outcome="buried").run("a", 4).run("a", 5).broken() == []
        assert story.run("a", 6).broken() == ["duplicate"]

    def test_once_allows_no_second_effect_whatever_the_reason(self):
        story = Story(once=True).publish("a").run("a", 1).fault(Harm.KILL, 1.5)
        assert story.run("a", 2, outcome="skipped").broken() == []
        assert story.run("a", 3).broken() == ["once"]


class TestOrderAndLimits:
    def two(self, broker="postgresql", **workload):
        return Story(broker, **workload).publish("a").publish("b", 0.5)

    def test_events_of_a_key_keep_their_order(self):
        assert self.two(ordered=True).run("a", 1).run("b", 2).broken() == []
        assert self.two(ordered=True).run("b", 1).run("a", 2).broken() == ["order"]
        assert self.two().run("b", 1).run("a", 2).broken() == []

    def test_a_retry_keeps_its_place(self):
        story = self.two(ordered=True).run("a", 1, outcome="failed").run("b", 2).run("a", 3, attempt=2)
        assert story.broken() == ["order"]

    def test_a_dead_letter_lets_others_go_on(self):
        assert self.two(ordered=True).run("a", 1, outcome="buried").dead("a").run("b", 2).broken() == []

    def test_other_keys_do_not_wait(self):
        assert Story(ordered=True).publish("a").publish("b", 0.5, key="other").run("b", 1).run("a", 1).broken() == []

    @pytest.mark.parametrize(("most", "broken"), [(1, ["limit"]), (2, [])])
    def test_a_limit_holds(self, most, broken):
        assert self.two(limit=most).run("a", 1, 3).run("b", 2, node=TWO).broken() == broken

    def test_a_killed_run_counts_until_its_last_sign_of_life(self):
        for last, broken in ((1.9, []), (5, ["limit"])):
            story = self.two(limit=1).run("a", 1, last, "killed").fault(Harm.KILL, 1.9, nodes=[ONE])
            assert story.run("a", 2, node=TWO).run("b", 6).broken() == broken

    @pytest.mark.parametrize(
        ("broker", "harm", "broken"),
        [
            ("postgresql", Harm.DISCONNECT, ["limit"]),
            ("postgresql", Harm.EXPIRE, []),
            ("postgresql", Harm.REWIND, []),
            ("postgresql", Harm.SILENCE, ["limit"]),
            ("rabbitmq", Harm.DISCONNECT, ["limit"]),
            ("rabbitmq", Harm.SILENCE, []),
        ],
    )
    def test_which_faults_let_a_run_overlap(self, broker, harm, broken):
        story = self.two(broker, ordered=True).run("a", 1, 9).fault(harm, 2, nodes=[ONE])
        assert story.run("a", 3, node=TWO).run("b", 4, node=TWO).broken() == broken

    @pytest.mark.parametrize(("frozen_until", "broken"), [(1.6, ["limit"]), (9, [])])
    def test_on_rabbitmq_a_frozen_consumer_cannot_stop_its_worker(self, frozen_until, broken):
        story = self.two("rabbitmq", limit=1).run("a", 1, 9).fault(Harm.DISCONNECT, 2, nodes=[ONE])
        story.fault(Harm.STALL, 1.5, frozen_until, [ONE])
        assert story.run("a", 5.5, node=TWO).run("b", 10).broken() == broken

    def test_events_are_repeated_in_their_order(self):
        story = self.two(ordered=True).run("a", 1).run("b", 2).fault(Harm.KILL, 2.6, nodes=[ONE])
        assert story.run("a", 20, node=TWO).broken() == ["order"]
        assert story.run("b", 21, node=TWO).broken() == []


class TestOtherPromises:
    def test_a_delayed_event_does_not_run_early(self):
        assert Story().publish("a", delay=2).run("a", 2).broken() == []
        assert Story().publish("a", delay=2).run("a", 1.9).broken() == ["early"]

    @pytest.mark.parametrize("once", [False, True])
    def test_a_confirmed_cancel_holds(self, once):
        assert Story(once=once).publish("a").cancel("a", 1, True).broken() == []
        assert Story(once=once).publish("a").cancel("a", 1, True).run("a", 2).broken() == ["cancel"]
        assert Story(once=once).publish("a").cancel("a", 1, None).run("a", 2).broken() == []
        assert Story(once=once).publish("a").cancel("a", 1, False).broken() == ["lost"]

    def test_a_cancel_holds_through_a_kill(self):
        assert Story().publish("a").cancel("a", 1, True).fault(Harm.KILL, 1.5).run("a", 2).broken() == ["cancel"]

    @pytest.mark.parametrize(
        ("status", "broken"),
        [(("done", result_of("a")), []), (("done", None), ["result"]), (("unknown", None), ["result"])],
    )
    def test_a_result_is_kept(self, status, broken):
        story = Story(keep_results=True).publish("a").run("a", 1)
        story.state.results["a"] = status
        assert story.broken() == broken

    def test_nothing_is_left(self):
        story = Story()
        story.state.left["rows in events"] = 1
        assert story.broken() == ["left"]

    def test_processes_survive(self):
        story = Story()
        story.records.append(Trouble(1, ONE, "ended by itself with status 1"))
        assert story.broken() == ["process"]


def test_a_report_has_the_command_the_faults_and_the_events_concerned():
    story = Story().publish("twice").run("twice", 1).run("twice", 2, node=TWO).publish("good").run("good", 1)
    story.fault(Harm.STALL, 1, nodes=[TWO])
    text = report.failure(story.plan, story.records, check(story.plan, story.records), Path("/logs"))
    for part in ("make soak CASE=chaos BROKER=postgresql SEED=7", "/logs", "a_fault", "twice", f"attempt 1 on {TWO}"):
        assert part in text
    assert "good" not in text
