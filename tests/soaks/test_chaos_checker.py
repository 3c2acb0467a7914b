"""The checker of the soak chaos, on made-up histories: each rule can fail, and no exception excuses too much."""

from pathlib import Path

import pytest

from soaks.chaos import report
from soaks.chaos.checker import check
from soaks.chaos.history import (
    ADA,
    BYSTANDERS,
    CRASH,
    Alive,
    Answer,
    Began,
    Cancel,
    Cancelled,
    Ended,
    Fault,
    Harm,
    Held,
    Letter,
    LimitSet,
    Publish,
    Reached,
    Remove,
    Removed,
    Requeue,
    Retried,
    ScheduleSet,
    SetLimit,
    State,
    StepBegan,
    Ticked,
    Trouble,
    result_of,
)
from soaks.chaos.plan import STREAMING_JOB, Plan, Pool
from soaks.chaos.programs import COMPENSATION, SYNC, TIMED_OUT, Operation, Step
from soaks.chaos.workloads import Workload

ONE, TWO, PUBLISHER, RELAY = "consumer-1", "consumer-2", "publisher-1", "relay-1"
EXECUTOR = 100
TASKS = "celery.tasks"
LATE = {"acks_late": True}
REJECTING = {**LATE, "reject_on_worker_lost": True}


class Story:
    """Builds the history of one queue. A run that is done has its effect, and a committed transaction its row."""

    def __init__(self, broker="postgresql", **workload):
        workloads = [Workload(queue="jobs", **{"concurrency": 10, **workload})]
        self.plan = Plan(7, broker, "postgres", workloads, [ONE, TWO], [PUBLISHER], [RELAY], [], [])
        self.state = State(1000)
        self.records = [self.state]

    def publish(self, event, at=0, outcome="committed", queue="jobs", **options):
        self.records.append(Publish(at, event, PUBLISHER, queue, **options))
        if outcome is not None:
            self.records.append(Answer(at + 0.01, event, outcome))
        if outcome == "committed" and options.get("transaction"):
            self.state.committed.add(event)
        return self

    def run(self, event, at, until=None, outcome="done", node=ONE, attempt=1, pid=EXECUTOR, error=""):
        run, until = str(len(self.records)), until or at + 0.5
        self.records.append(Began(at, event, run, node, pid, attempt))
        self.records.append(Alive(until, run) if outcome == "killed" else Ended(until, run, outcome, error))
        if outcome == "done":
            self.state.effects[event] = self.state.effects.get(event, 0) + 1
        return self

    def fault(self, harm, at, until=None, nodes=None, pid=0):
        self.records.append(Fault(at, until or at + 0.01, "a_fault", harm, nodes or self.plan.nodes, pid))
        return self

    def cancel(self, event, at, answer):
        self.records += [Cancel(at, event), Cancelled(at + 0.01, event, answer=answer)]
        return self

    def remove(self, action, at, found=(), count=None, complete=False):
        self.records.append(Remove(at, str(at), action, "" if action == "erase" else "jobs"))
        self.records.append(
            Removed(at + 1, str(at), list(found), len(found) if count is None else count, complete=complete)
        )
        return self

    def set_limit(self, at, key, setting, value):
        self.records += [SetLimit(at, "jobs", key, setting, value), LimitSet(at + 0.01, "jobs", key, setting)]
        others = [control for control in self.state.controls if control[1:3] != (key, setting)]
        self.state.controls = others + [("jobs", key, setting, value)] * bool(value)
        return self

    def hold(self, key, at, seconds):
        self.publish("holder", key="0")
        self.records.append(Held(at, str(len(self.records) + 1), "jobs", key, seconds))
        return self.run("holder", at - 0.5, outcome="postponed").run("holder", at + seconds)

    def dead(self, event, reason="it failed", crashes=0):
        self.state.dead.append(Letter(event, reason, 1, crashes))
        return self

    def crash(self, event, at, **run):
        """Adds a run that ends its own executor."""
        pid = run.setdefault("pid", EXECUTOR + len(self.records))
        self.records.append(Fault(at + 0.5, at + 0.5, CRASH, Harm.KILL_EXECUTOR, [ONE], pid, event))
        return self.run(event, at, outcome="killed", **run)

    def broken(self, idle=1):
        """Returns the broken rules of a round that ends ``idle`` seconds after its last record."""
        self.state.at = idle + max((each.at for each in self.records if each is not self.state), default=0)
        return sorted({violation.rule for violation in check(self.plan, self.records)})


class TestLimitsAtRunTime:
    def two_at_once(self, keys, **workload):
        story = Story(limit=2, limit_by_key=True, **workload)
        return story.publish("a", 19, key=keys[0]).publish("b", 19, key=keys[1]).run("a", 20).run("b", 20, node=TWO)

    def test_a_total_counts_all_keys_until_it_is_raised(self):
        story = self.two_at_once("01", total_limit=1)
        assert story.broken() == ["total_limit"]
        assert story.set_limit(19, None, "total_limit", 2).broken() == []

    @pytest.mark.parametrize(("setting", "rule"), [("limit", "limit"), ("paused", "pause")])
    def test_a_change_binds_its_key_after_the_margin(self, setting, rule):
        assert self.two_at_once("00").set_limit(10, "0", setting, 1).broken() == [rule]
        assert self.two_at_once("00").set_limit(19, "0", setting, 1).broken() == []
        assert self.two_at_once("00").set_limit(10, "1", setting, 1).broken() == []

    @pytest.mark.parametrize(("harm", "broken"), [(Harm.DISCONNECT, ["control_lost"]), (Harm.REWIND, [])])
    def test_only_a_rewind_may_lose_a_control(self, harm, broken):
        story = Story().set_limit(10, "0", "limit", 3).fault(harm, 9, 11)
        story.state.controls.clear()
        assert story.broken() == broken

    def test_a_hold_binds_its_key_until_a_resume(self):
        assert self.two_at_once("11").hold("0", 1, 30).broken() == []
        story = self.two_at_once("10").hold("0", 1, 30)
        assert story.broken() == ["hold"]
        assert story.set_limit(15, "0", "paused", None).broken() == []

    @pytest.mark.parametrize(("key", "broken"), [("0", []), (None, ["hold"])])
    def test_a_crash_of_postgresql_may_lose_only_the_hold_of_a_key(self, key, broken):
        story = self.two_at_once("00").hold(key, 1, 30)
        story.records.append(Fault(10, 11, "crash_broker", Harm.DISCONNECT, story.plan.nodes))
        assert story.broken() == broken


class TestRecorded:
    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("outcomes", "gaps", "broken"),
        [
            (["consumed"], [], []),
            (["consumed", "consumed"], [(0, 20)], ["recorded"]),
            ([], [], ["recorded"]),
            ([], [(10, 20)], []),
            ([], [(0, 5), (15, 20)], ["recorded"]),
        ],
    )
    def test_the_history_has_each_attempt_once_unless_it_admits_a_gap(self, outcomes, gaps, broken):
        story = Story().publish("a").run("a", 10)
        story.state.recorded, story.state.gaps = {"a": outcomes}, gaps
        assert story.broken() == broken


@pytest.mark.medium
@pytest.mark.parametrize(("failover", "broken"), [(10.6, False), (50, True)])
def test_a_failover_may_undo_the_burial_that_let_a_later_event_begin(failover, broken):
    story = (
        Story(ordered=True, max_attempts=1).publish("a").publish("b", 1).fault(Harm.REWIND, failover, failover + 2)
    )
    story.run("a", 10, outcome="killed").run("b", 11).run("a", 30, outcome="killed").dead("a", crashes=1)
    assert ("order" in story.broken()) == broken


class TestLiveness:
    @pytest.mark.medium
    @pytest.mark.parametrize(("at", "broken"), [(50, []), (70, ["liveness"])])
    def test_a_due_event_starts_within_a_minute(self, at, broken):
        assert Story().publish("a").run("a", at).broken() == broken

    @pytest.mark.medium
    def test_an_event_may_wait_for_its_delay_for_a_fault_or_for_other_events(self):
        assert Story().publish("a", delay=65).run("a", 70).broken() == []
        assert Story().publish("a").fault(Harm.DISCONNECT, 5, 65).run("a", 70).broken() == []
        assert Story().publish("a").publish("b").run("b", 1, 65).run("a", 70).broken() == []

    @pytest.mark.medium
    @pytest.mark.parametrize(("delay", "broken"), [(1, []), (0, ["liveness"])])
    def test_a_delayed_event_may_be_late_after_a_restart_of_rabbitmq(self, delay, broken):
        story = Story("rabbitmq").publish("a", delay=delay).fault(Harm.DISCONNECT, 0.5, 5)
        assert story.run("a", 150).broken() == broken

    @pytest.mark.medium
    def test_an_event_that_may_be_gone_does_not_wait(self):
        assert Story().publish("a", outcome="unknown").broken(idle=90) == []
        assert Story().publish("a").cancel("a", 1, None).broken(idle=90) == []
        assert Story(unique=True).publish("a").publish("b", 1).run("b", 2).broken(idle=90) == []

    @pytest.mark.medium
    def test_a_later_restart_does_not_hide_a_stall(self):
        assert Story().publish("a").fault(Harm.KILL, 69).run("a", 70).broken() == ["liveness"]

    @pytest.mark.medium
    def test_an_event_that_never_runs_is_lost_too(self):
        assert Story().publish("a").broken(idle=90) == ["liveness", "lost"]


class TestBounds:
    @pytest.mark.medium
    @pytest.mark.parametrize(("crashes", "broken"), [(3, []), (4, ["bounds"])])
    def test_crashes_are_counted_once_the_event_runs_alone(self, crashes, broken):
        story = Story(max_crashes=2).publish("a").dead("a", crashes=2)
        for number in range(crashes):
            story.crash("a", 10 + 10 * number)
        assert story.broken() == broken

    @pytest.mark.medium
    def test_failures_are_counted_across_consumers(self):
        story = Story(max_attempts=2).publish("a").run("a", 10, outcome="failed").fault(Harm.STOP, 11, nodes=[ONE])
        story.run("a", 20, outcome="failed", node=TWO).run("a", 30, outcome="failed", node=TWO, attempt=2).dead("a")
        assert "bounds" in story.broken()

    @pytest.mark.medium
    def test_a_requeue_or_a_lost_outcome_allows_another_failure(self):
        def twice():
            return Story(max_attempts=1).publish("a").run("a", 10, outcome="failed").run("a", 30, outcome="failed")

        requeued = twice().dead("a")
        requeued.records.append(Requeue(20, "a"))
        assert requeued.broken() == []
        assert twice().dead("a").fault(Harm.KILL, 10.6, nodes=[ONE]).broken() == []
        assert twice().dead("a").fault(Harm.KILL, 10.6, nodes=[TWO]).broken() == ["bounds", "duplicate"]

    @pytest.mark.medium
    @pytest.mark.parametrize(("size", "crashes", "broken"), [(4, 4, []), (4, 5, ["bounds"]), (None, 4, ["bounds"])])
    def test_a_batch_may_crash_until_it_is_halved_to_one_event(self, size, crashes, broken):
        story = Story(max_crashes=1, batch_size=size).publish("a").dead("a", crashes=1)
        for number in range(crashes):
            story.crash("a", 10 + 10 * number)
        assert story.broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("pid", "broken"), [(EXECUTOR + 1, []), (EXECUTOR, ["blame"])])
    def test_only_an_event_that_ran_alone_is_buried_for_a_crash(self, pid, broken):
        story = Story(max_crashes=1).publish("a").publish("b").crash("a", 10, pid=EXECUTOR).dead("a", crashes=1)
        story.crash("b", 10, pid=pid).run("b", 20, pid=1)
        assert story.broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("killed", "broken"), [(15, []), (5, ["blame"])])
    def test_a_suspect_may_be_charged_with_a_later_crash_that_left_no_run(self, killed, broken):
        story = Story().publish("a").publish("b").crash("a", 10, pid=EXECUTOR).run("b", 10, outcome="killed")
        story.fault(Harm.KILL_EXECUTOR, killed, nodes=[ONE], pid=9).run("b", 20, pid=1)
        assert story.run("a", 30, pid=1, attempt=2).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("attempt", "broken"), [(1, []), (2, ["blame"])])
    def test_only_an_event_that_ran_alone_is_charged_with_a_crash(self, attempt, broken):
        story = Story().publish("a").publish("b").run("a", 10, outcome="killed").run("b", 10, outcome="killed")
        story.fault(Harm.KILL_EXECUTOR, 10.6, nodes=[ONE], pid=EXECUTOR).run("a", 20, pid=1)
        assert story.run("b", 30, pid=1, attempt=attempt).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("interval", "broken"), [(0.5, []), (0.3, ["rate"])])
    def test_starts_keep_the_rate(self, interval, broken):
        story = Story(rate=2)
        for number in range(6):
            story.publish(str(number)).run(str(number), 10 + number * interval)
        assert story.broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("last", "at", "broken"), [(TWO, 11.1, []), (ONE, 11.1, ["rate"]), (TWO, 10.95, ["rate"])]
    )
    def test_one_event_may_start_early_when_its_key_moves(self, last, at, broken):
        story = Story(rate=2).publish("last").run("last", at, node=last)
        for number in range(4):
            story.publish(str(number)).run(str(number), 10 + number * 0.3)
        assert story.broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("frozen", "broken"), [(8, []), (1, ["rate"]), (20, ["rate"])])
    def test_a_freeze_may_bring_starts_together(self, frozen, broken):
        story = Story(rate=2).fault(Harm.STALL, frozen, frozen + 2, [ONE])
        for number in range(5):
            story.publish(str(number)).run(str(number), 10 + number * 0.1)
        assert story.broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("options", "broken"), [({"limit_by_key": True}, []), ({"unique": True}, []), ({}, ["rate"])]
    )
    def test_a_rate_applies_to_each_key_only_if_the_queue_has_keys(self, options, broken):
        story = Story(rate=2, **options)
        for key in "abcde":
            story.publish(key, key=key).run(key, 10)
        assert story.broken() == broken

    @pytest.mark.medium
    def test_a_failed_start_does_not_reset_the_attempts_of_an_ordered_event(self):
        story = Story("rabbitmq", ordered=True, max_attempts=3).publish("a").run("a", 16, node=TWO, attempt=3)
        for at, node, attempt in [(1, ONE, 1), (2, ONE, 2), (12, TWO, 1), (14, TWO, 2)]:
            story.run("a", at, outcome="failed", node=node, attempt=attempt)
        story.fault(Harm.KILL_EXECUTOR, at=10, nodes=[ONE], pid=EXECUTOR + 1)
        assert story.broken() == ["bounds", "duplicate"]


class TestOperator:
    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("search_by", "found", "broken"),
        [(True, ["a"], []), (True, [], ["search"]), (False, [], []), (False, ["a", "b"], ["search"])],
    )
    def test_a_search_finds_exactly_the_event(self, search_by, found, broken):
        story = Story(search_by=search_by).publish("a").run("a", 10)
        story.state.recorded, story.state.found = {"a": ["consumed"]}, {"a": found}
        assert story.broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("found", "runs", "broken"),
        [(["a"], True, []), (["a", "b"], True, ["retry"]), (["a"], False, ["retry"]), ([], False, ["retry"])],
    )
    def test_a_retry_runs_exactly_the_dead_letter(self, found, runs, broken):
        story = Story().publish("a").run("a", 1, outcome="buried")
        story.records += [Requeue(10, "a"), Retried(11, "a", found)]
        assert (story.run("a", 12) if runs else story.dead("a")).broken() == broken


class TestRemovals:
    @pytest.mark.medium
    @pytest.mark.parametrize("action", ["cancel", "drop", "erase"])
    @pytest.mark.parametrize(
        ("customer", "broken"), [(ADA, []), (ADA.title(), []), (BYSTANDERS[0], ["bystander", "lost"])]
    )
    def test_only_adas_events_are_selected(self, action, customer, broken):
        assert Story().publish("a", customer=customer).remove(action, 10, ["a"]).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("customer", "broken"), [(ADA, []), (BYSTANDERS[0], ["checkpoints_left"])])
    def test_an_erasure_marks_only_adas_running_jobs(self, customer, broken):
        story = Story().publish("a", customer=customer).run("a", 1).remove("erase", 1)
        story.state.checkpoints["a"] = ["!|erased 0123456789abcdef"]
        assert story.broken() == broken

    @pytest.mark.medium
    def test_only_events_of_the_named_queue_are_selected(self):
        story = Story().publish("a", queue="other", customer=ADA).remove("cancel", 10, ["a"])
        story.plan.workloads.append(Workload(queue="other"))
        assert story.broken() == ["bystander", "lost"]

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("action", "customer", "published", "broken"),
        [
            ("erase", ADA, 0, []),
            ("erase", ADA, 20, ["lost"]),
            ("erase", BYSTANDERS[0], 0, ["lost"]),
            ("cancel", ADA, 0, ["lost"]),
            ("drop", ADA, 0, ["lost"]),
        ],
    )
    def test_only_an_erasure_removes_an_event_without_naming_it(self, action, customer, published, broken):
        assert Story().publish("a", published, customer=customer).remove(action, 10).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("customer", "broken"), [(ADA, []), (BYSTANDERS[0], ["lost"])])
    def test_a_command_that_was_killed_may_have_removed_only_adas_events(self, customer, broken):
        story = Story().publish("a", customer=customer)
        story.records.append(Remove(10, "killed", "cancel", "jobs"))
        assert story.broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("customer", "broken"), [(ADA, []), (BYSTANDERS[0], ["search"])])
    def test_the_history_still_finds_a_bystander(self, customer, broken):
        story = Story(search_by=True).publish("a", customer=customer).run("a", 1).remove("erase", 10, complete=True)
        story.state.recorded, story.state.found = {"a": ["consumed"]}, {"a": []}
        assert story.broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("count", "broken"), [(2, ["removed"]), (1, [])])
    @pytest.mark.parametrize("runs_at", [10.2, 20])
    def test_no_more_events_run_than_a_cancellation_admits(self, runs_at, count, broken):
        story = Story().publish("a", customer=ADA).publish("b", customer=ADA)
        assert story.remove("cancel", 10, ["a", "b"], count).run("a", runs_at).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize("action", ["drop", "erase"])
    @pytest.mark.parametrize(("failover", "broken"), [(9, []), (50, ["removed"])])
    def test_a_dead_letter_is_gone_unless_a_failover_has_undone_that(self, action, failover, broken):
        story = Story().publish("a", customer=ADA).run("a", 1, outcome="buried").remove(action, 10, ["a"])
        assert story.dead("a").fault(Harm.REWIND, failover, failover + 3).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("published", "complete", "broken"), [(0, True, ["removed"]), (0, False, []), (10.5, True, [])]
    )
    def test_no_earlier_event_runs_after_a_complete_erasure(self, published, complete, broken):
        story = Story().publish("a", published, customer=ADA).remove("erase", 10, complete=complete)
        assert story.run("a", 20).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("requeued", "broken"), [(9.9, []), (20, ["removed"])])
    def test_an_erasure_may_miss_a_dead_letter_that_is_requeued_meanwhile(self, requeued, broken):
        story = Story().publish("a", customer=ADA).run("a", 1, outcome="buried").remove("erase", 10, complete=True)
        story.records.append(Requeue(requeued, "a"))
        assert story.run("a", 21).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("ran", "broken"), [(1, ["removed"]), (9, [])])
    def test_an_erased_attempt_is_not_found_unless_it_was_written_late(self, ran, broken):
        story = Story().publish("a", customer=ADA).run("a", ran).remove("erase", 10, complete=True)
        story.state.of_ada = ["a"]
        assert story.broken() == broken


class TestCeleryTasks:
    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("options", "node", "at", "broken"),
        [(LATE, TWO, 2, False), (LATE, PUBLISHER, 2, True), (LATE, TWO, 25, True), ({}, TWO, 2, True)],
    )
    def test_acks_late_runs_again_if_the_consumer_that_buries_it_is_lost(self, options, node, at, broken):
        story = self.story(**options).publish("a", queue=TASKS).run("a", 1, outcome="killed")
        story.fault(Harm.KILL_EXECUTOR, 1.6, nodes=[ONE], pid=EXECUTOR).fault(Harm.KILL, at, nodes=[node])
        assert ("duplicate" in story.run("a", 30).broken()) == broken

    def story(self, broker="postgresql", **options):
        story = Story(broker, concurrency=None, processes=None, **options)
        story.plan.workloads[0].queue = TASKS
        return story

    def interrupted(self, harm, options):
        story = self.story(**options).publish("a", queue=TASKS).run("a", 1, outcome="killed")
        return story.fault(harm, 1.5, nodes=[ONE], pid=EXECUTOR)

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("harm", "options", "runs_again"),
        [
            (Harm.KILL, {}, False),
            (Harm.KILL, LATE, True),
            (Harm.DISCONNECT, {}, False),
            (Harm.DISCONNECT, LATE, True),
            (Harm.KILL_EXECUTOR, {}, False),
            (Harm.KILL_EXECUTOR, LATE, False),
            (Harm.KILL_EXECUTOR, REJECTING, True),
        ],
    )
    def test_its_options_decide_whether_it_runs_again_or_is_buried(self, harm, options, runs_again):
        assert self.interrupted(harm, options).broken() == ["lost"]
        assert self.interrupted(harm, options).run("a", 10).broken() == ([] if runs_again else ["duplicate"])
        assert self.interrupted(harm, options).dead("a", crashes=1).broken() == (["acks_late"] if runs_again else [])

    @pytest.mark.medium
    def test_acks_late_ends_after_three_crashes(self):
        story = self.story(acks_late=True).publish("a", queue=TASKS)
        for at in (10, 20, 30):
            story.run("a", at, outcome="killed").fault(Harm.KILL, at + 0.5)
        assert story.dead("a", crashes=3).broken() == []

    @pytest.mark.medium
    @pytest.mark.parametrize(("first", "broken"), [(1.6, []), (15, ["buried"])])
    def test_each_consumer_that_is_lost_before_a_lost_task_is_buried_counts_as_a_crash(self, first, broken):
        story = self.story().publish("a", queue=TASKS).run("a", 1).fault(Harm.KILL, first, nodes=[ONE])
        assert story.fault(Harm.KILL, 20, nodes=[TWO]).dead("a", crashes=2).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("node", "broken"), [(ONE, []), (TWO, ["buried"])])
    @pytest.mark.parametrize(
        "reason", ["the task has rejected its message", "it failed after that worker had lost its connection"]
    )
    def test_celery_rejects_a_task_that_cannot_publish_its_retry(self, reason, node, broken):
        story = self.story().publish("a", queue=TASKS).run("a", 1, outcome="failed")
        story.fault(Harm.DISCONNECT, 1, 3, [node]).dead("a", reason)
        assert story.broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("options", "broken"), [(REJECTING, False), ({}, True)])
    def test_a_task_with_acks_late_is_copied_by_a_kill_after_it_has_published_its_retry(self, options, broken):
        story = self.story(max_attempts=2, **options).publish("a", queue=TASKS).dead("a")
        for at, attempt in [(1, 1), (10, 1), (20, 2), (30, 2)]:
            story.run("a", at, outcome="failed", attempt=attempt)
        story.fault(Harm.KILL_EXECUTOR, 1.6, nodes=[ONE], pid=EXECUTOR)
        assert ("bounds" in story.broken()) == broken

    @pytest.mark.medium
    def test_a_stop_does_not_interrupt_a_task(self):
        assert self.interrupted(Harm.STOP, REJECTING).run("a", 10).broken() == ["duplicate"]

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("options", "node", "broken"), [(LATE, ONE, []), (LATE, TWO, ["duplicate"]), ({}, ONE, ["duplicate"])]
    )
    def test_a_stop_with_grace_repeats_a_task_with_acks_late(self, options, node, broken):
        story = self.story(**options).publish("a", queue=TASKS).run("a", 1, 2, "killed")
        story.plan.options = {node: ["--grace", "0.5"]}
        assert story.fault(Harm.STOP, 1.5, 2.1, [ONE]).run("a", 10).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("node", "broken"), [(ONE, []), (TWO, ["buried"])])
    def test_a_stop_with_grace_buries_a_task_without_acks_late(self, node, broken):
        story = self.story().publish("a", queue=TASKS).run("a", 1, 2, "killed").dead("a", crashes=1)
        story.plan.options = {node: ["--grace", "0.5"]}
        assert story.fault(Harm.STOP, 1.5, 2.1, [ONE]).broken() == broken

    @pytest.mark.medium
    def test_a_hard_time_limit_buries_its_own_task_and_interrupts_no_other(self):
        story = (
            self.story(acks_late=True).publish("a", queue=TASKS, hangs=True, hard_timeout=1).publish("b", queue=TASKS)
        )
        story.plan.pools = {ONE: Pool(1, 2)}
        story.run("a", 1, 2, "killed").dead("a", crashes=1).run("b", 1.5, 2, "killed")
        assert story.run("b", 3).broken() == ["duplicate"]

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("at", "until", "pid", "broken"),
        [(1.5, 30, EXECUTOR, False), (1.5, 10, EXECUTOR, True), (20, 30, EXECUTOR, True), (1.5, 30, 7, True)],
    )
    def test_the_kill_waits_only_for_the_tasks_that_were_running_in_that_executor(self, at, until, pid, broken):
        story = self.story().publish("a", queue=TASKS, hangs=True, hard_timeout=1).publish("b", queue=TASKS)
        story.run("a", 1, 30, "killed").dead("a", crashes=1).run("b", at, until, pid=pid)
        assert ("time_limit" in story.broken()) == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("until", "stopped", "excused"), [(10, None, False), (10, TWO, False), (10, ONE, True), (70, None, True)]
    )
    def test_a_consumer_that_comes_back_neither_loses_nor_repeats_a_task(self, until, stopped, excused):
        def disconnected(**options):
            story = self.story(**options).publish("a", queue=TASKS).fault(Harm.DISCONNECT, 1.2, until, [ONE])
            return story.fault(Harm.STOP, 5, 6, [stopped]) if stopped else story

        assert disconnected().dead("a", crashes=1).broken() == ([] if excused else ["buried"])
        assert disconnected().run("a", 1).dead("a", crashes=1).broken() == ([] if excused else ["buried"])
        assert disconnected(**LATE).run("a", 1).run("a", 75).broken() == ([] if excused else ["duplicate"])

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("harm", "at", "broken"),
        [(Harm.KILL, 70, []), (Harm.KILL, 130, ["liveness"]), (Harm.DISCONNECT, 70, ["liveness"])],
    )
    def test_a_task_waits_for_the_report_of_a_consumer_that_has_died(self, harm, at, broken):
        story = self.story(**LATE).publish("a", queue=TASKS).fault(harm, 1, nodes=[ONE])
        assert story.run("a", at).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("broker", "at", "excused"), [("postgresql", 1.2, True), ("postgresql", 30, False), ("rabbitmq", 1.2, False)]
    )
    @pytest.mark.parametrize("fault", ["crash_broker", "move", "cut_over"])
    def test_a_new_epoch_of_postgresql_voids_the_outcomes_of_running_tasks(self, fault, broker, at, excused):
        def crashed(**options):
            story = self.story(broker, **options).publish("a", queue=TASKS).run("a", 1)
            story.records.append(Fault(at, at + 1, fault, Harm.DISCONNECT, story.plan.nodes))
            return story

        assert crashed().dead("a", crashes=1).broken() == ([] if excused else ["buried"])
        assert crashed(**LATE).run("a", 40).broken() == ([] if excused else ["duplicate"])
        assert crashed().run("a", 40).broken() == ["duplicate"]

    @pytest.mark.medium
    def test_a_failover_or_a_relay_may_repeat_any_task(self):
        assert self.interrupted(Harm.REWIND, {}).run("a", 10).broken() == []
        story = self.story("sqlite").publish("a", queue=TASKS, transaction=True).run("a", 1).run("a", 10)
        assert story.fault(Harm.KILL, 1, nodes=[RELAY]).broken() == []

    @pytest.mark.medium
    @pytest.mark.parametrize(("delay", "broken"), [(1, []), (0, ["duplicate"])])
    def test_a_restart_of_rabbitmq_may_repeat_a_delayed_task(self, delay, broken):
        story = self.story("rabbitmq").publish("a", queue=TASKS, delay=delay).fault(Harm.DISCONNECT, 1, 5)
        assert story.run("a", 10).run("a", 11).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("node", "published", "broken"), [(ONE, 0, []), (ONE, 9, ["buried"]), (RELAY, 0, ["buried"])]
    )
    def test_a_lost_consumer_may_bury_a_task_that_was_about_to_start(self, node, published, broken):
        story = self.story().publish("a", published, queue=TASKS).fault(Harm.KILL, 1, nodes=[node])
        assert story.dead("a", crashes=1).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("outcome", "node", "broken"), [("failed", ONE, []), ("failed", RELAY, ["buried"]), ("done", ONE, ["buried"])]
    )
    def test_a_lost_consumer_may_bury_a_retry_that_was_about_to_start(self, outcome, node, broken):
        story = self.story().publish("a", queue=TASKS).run("a", 1, outcome=outcome)
        assert story.fault(Harm.KILL, 20, nodes=[node]).dead("a", crashes=1).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("queue", "broken"), [(TASKS, []), ("jobs", ["buried"])])
    def test_only_a_task_is_buried_for_the_crash_of_a_neighbour(self, queue, broken):
        story = self.story()
        story.plan.workloads.append(Workload(queue="jobs"))
        story.publish("a", queue=TASKS).crash("a", 1).dead("a", crashes=1)
        assert story.publish("b", queue=queue).dead("b", crashes=1).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("pids", "broken"), [((1, 2), []), ((1, 1), ["concurrency"]), ((1, 2, 3), ["concurrency"])]
    )
    def test_each_of_celerys_processes_runs_one_task(self, pids, broken):
        story = self.story()
        for event, pid in zip("abc", pids, strict=False):
            story.publish(event, queue=TASKS).run(event, 1, pid=pid)
        assert story.broken() == broken


class TestSchedule:
    @pytest.mark.medium
    def test_a_tick_does_not_run_early(self):
        story = Story()
        story.records.append(Ticked(10, "tick", -0.5))
        assert story.broken() == ["schedule"]

    @pytest.mark.medium
    @pytest.mark.parametrize(("killed", "broken"), [(20.1, []), (1, ["schedule"]), (50, ["schedule"])])
    def test_a_tick_runs_again_only_after_a_fault_at_its_time(self, killed, broken):
        story = Story().fault(Harm.KILL, killed)
        story.records += [Ticked(20, "tick", 0), Ticked(36, "tick", 16)]
        assert story.broken() == broken


class TestStreams:
    def story(self, seconds, chunks=("job 0", "job 1", "job 2")):
        """Returns a story in which a schedule is set after a second, and then runs for these times."""
        story = Story()
        story.records.append(ScheduleSet(1, STREAMING_JOB, 1))
        for second in seconds:
            event = f"{STREAMING_JOB}@1970-01-01T00:00:{second:02}Z"
            story.records.append(Ticked(second, event, 0))
            story.state.outputs[event] = list(chunks)
        return story

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("seconds", "broken"),
        [((2, 4, 6), []), ((4, 6), ["time_missed"]), ((2, 6), ["time_missed"]), ((2, 4, 4), ["schedule"])],
    )
    def test_a_schedule_runs_once_for_each_of_its_times(self, seconds, broken):
        assert self.story(seconds).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize("numbers", [(0, 2), (0, 0, 1, 2), (1, 0, 2)])
    def test_no_fault_excuses_a_wrong_output(self, numbers):
        story = self.story([2], [f"job {number}" for number in numbers])
        assert story.fault(Harm.KILL, 2).broken() == ["output"]


class TestLost:
    @pytest.mark.medium
    def test_an_event_with_its_effect_is_fine(self):
        assert Story().publish("a").run("a", 1).broken() == []

    @pytest.mark.medium
    def test_a_committed_event_needs_an_effect(self):
        assert Story().publish("a").broken() == ["lost"]

    @pytest.mark.medium
    @pytest.mark.parametrize("outcome", ["unknown", None])
    def test_an_unknown_outcome_allows_both(self, outcome):
        assert Story().publish("a", outcome=outcome).broken() == []
        assert Story().publish("a", outcome=outcome).run("a", 1).broken() == []

    @pytest.mark.medium
    def test_the_publishers_row_decides_an_unknown_outcome(self):
        story = Story().publish("a", outcome=None, transaction=True)
        story.state.committed.add("a")
        assert story.broken() == ["lost"]

    @pytest.mark.medium
    def test_a_failover_may_lose_only_what_the_replica_lacked(self):
        assert Story().publish("a", 11).fault(Harm.REWIND, 10, 12).broken() == []
        assert Story().publish("a", 9).fault(Harm.REWIND, 10, 12).broken() == ["lost"]
        assert Story().publish("a", 13).fault(Harm.REWIND, 10, 12).broken() == ["lost"]
        assert Story().publish("a", 11, transaction=True).fault(Harm.REWIND, 10, 12).broken() == ["lost"]

    @pytest.mark.medium
    def test_a_run_whose_effect_a_failover_has_undone_does_not_count(self):
        story = Story().publish("a", 9).run("a", 11).fault(Harm.REWIND, 10, 12)
        story.state.effects.clear()
        assert story.broken() == ["lost"]

    @pytest.mark.medium
    def test_unique_needs_a_run_of_the_key_after_each_publish(self):
        assert Story(unique=True).publish("a").publish("b", 1).run("b", 2).broken() == []
        assert Story(unique=True).publish("a").run("a", 1, 3).publish("b", 2).broken() == ["lost"]
        assert Story(unique=True).publish("a").publish("b", 1, key="other").run("b", 2).broken() == ["lost"]


class TestPhantom:
    @pytest.mark.medium
    @pytest.mark.parametrize("outcome", ["rolled back", "refused"])
    def test_what_was_not_published_does_not_run(self, outcome):
        assert Story().publish("a", outcome=outcome).broken() == []
        assert Story().publish("a", outcome=outcome).run("a", 1).broken() == ["phantom"]

    @pytest.mark.medium
    def test_the_transaction_of_a_killed_publisher_does_not_run(self):
        assert Story().publish("a", outcome=None, transaction=True).run("a", 1).broken() == ["phantom"]


class TestBuried:
    @pytest.mark.medium
    def test_the_last_failure_buries(self):
        assert Story(max_attempts=1).publish("a").run("a", 1, outcome="failed").dead("a").broken() == []

    @pytest.mark.medium
    def test_an_earlier_failure_does_not(self):
        assert Story().publish("a").run("a", 1, outcome="failed").dead("a").broken() == ["buried"]

    @pytest.mark.medium
    def test_a_letter_needs_a_reason(self):
        assert Story().publish("a").run("a", 1, outcome="buried").dead("a", reason="").broken() == ["buried"]

    @pytest.mark.medium
    @pytest.mark.parametrize("harm", [Harm.DISCONNECT, Harm.KILL, Harm.STOP])
    def test_an_event_that_never_ran_is_not_buried(self, harm):
        assert Story(max_attempts=1).publish("a").fault(harm, 1).dead("a", crashes=1).broken() == ["buried"]

    @pytest.mark.medium
    def test_a_killed_executor_counts_as_a_crash(self):
        story = Story(max_attempts=1).publish("a").run("a", 1, outcome="killed").dead("a", crashes=1)
        assert story.broken() == ["buried"]
        assert story.fault(Harm.KILL_EXECUTOR, 1.5, nodes=[ONE], pid=EXECUTOR).broken() == []

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("harm", "at", "node", "broken"),
        [
            (Harm.KILL, 20, TWO, []),
            (Harm.KILL, 5, TWO, ["buried"]),
            (Harm.KILL, 20, RELAY, ["buried"]),
            (Harm.STOP, 20, TWO, ["buried"]),
        ],
    )
    def test_a_lost_consumer_counts_as_a_crash_of_a_suspect_that_was_about_to_start(self, harm, at, node, broken):
        story = Story(max_crashes=2).publish("a").crash("a", 10).dead("a", crashes=2)
        assert story.fault(harm, at, nodes=[node]).broken() == broken


class TestAttempts:
    @pytest.mark.medium
    def test_an_attempt_follows_a_failure(self):
        assert Story().publish("a").run("a", 1, outcome="failed").run("a", 2, attempt=2).broken() == []
        assert Story().publish("a").run("a", 2, attempt=2).broken() == ["attempts"]

    @pytest.mark.medium
    def test_max_attempts_holds(self):
        story = Story(max_attempts=1).publish("a").run("a", 1, outcome="failed").run("a", 2, attempt=2)
        assert story.broken() == ["attempts"]


class TestDuplicate:
    def twice(self, broker="postgresql", **options):
        return Story(broker).publish("a", 20, **options).run("a", 21, 22).run("a", 60, node=TWO)

    @pytest.mark.medium
    def test_a_duplicate_needs_a_reason(self):
        assert self.twice().broken() == ["duplicate"]

    @pytest.mark.medium
    @pytest.mark.parametrize("harm", [Harm.KILL, Harm.KILL_EXECUTOR, Harm.DISCONNECT, Harm.EXPIRE, Harm.REWIND])
    def test_a_fault_is_one_only_at_that_time_and_place(self, harm):
        assert self.twice().fault(harm, 22.1, nodes=[ONE], pid=EXECUTOR).broken() == []
        assert self.twice().fault(harm, 22.1, nodes=["consumer-3"]).broken() == ["duplicate"]
        assert self.twice().fault(harm, 10, nodes=[ONE]).broken() == ["duplicate"]
        assert self.twice().fault(harm, 40, nodes=[ONE], pid=EXECUTOR).broken() == ["duplicate"]
        assert self.twice().fault(harm, 60.1, nodes=[TWO], pid=EXECUTOR).broken() == ["duplicate"]

    @pytest.mark.medium
    @pytest.mark.parametrize("harm", [Harm.STALL, Harm.STOP])
    def test_a_short_freeze_or_a_graceful_stop_is_not_a_reason(self, harm):
        assert self.twice().fault(harm, 21.5, 23).broken() == ["duplicate"]

    @pytest.mark.medium
    @pytest.mark.parametrize(("outcome", "broken"), [("done", ["duplicate"]), ("killed", []), ("postponed", [])])
    def test_an_event_of_a_batch_that_is_done_outlives_its_executor(self, outcome, broken):
        story = Story(batch_size=4).publish("a", 20).run("a", 21, 22, outcome).run("a", 23)
        assert story.fault(Harm.KILL_EXECUTOR, 22.1, nodes=[ONE], pid=EXECUTOR).broken() == broken

    @pytest.mark.medium
    def test_a_frozen_consumer_has_not_acknowledged_yet(self):
        assert self.twice().fault(Harm.STALL, 22, 39, [ONE]).fault(Harm.KILL, 40, nodes=[ONE]).broken() == []

    @pytest.mark.medium
    def test_one_fault_explains_one_run(self):
        assert self.twice().run("a", 70).fault(Harm.KILL, 22, nodes=[ONE]).broken() == ["duplicate"]

    @pytest.mark.medium
    def test_a_killed_relay_explains_only_events_of_the_outbox(self):
        assert self.twice("rabbitmq", transaction=True).fault(Harm.KILL, 21, nodes=[RELAY]).broken() == []
        assert self.twice("rabbitmq").fault(Harm.KILL, 21, nodes=[RELAY]).broken() == ["duplicate"]
        assert self.twice(transaction=True).fault(Harm.KILL, 21, nodes=[RELAY]).broken() == ["duplicate"]

    @pytest.mark.medium
    def test_a_requeued_letter_runs_again(self):
        story = Story().publish("a").run("a", 1, outcome="buried").run("a", 3)
        assert story.broken() == ["duplicate"]
        story.records.append(Requeue(2, "a"))
        assert story.broken() == []

    @pytest.mark.medium
    def test_a_letter_that_was_stored_twice_is_requeued_twice(self):
        story = Story().publish("a").run("a", 1, outcome="buried").fault(Harm.DISCONNECT, 1.5)
        story.records.append(Requeue(3, "a"))
        assert story.run("a", 2, outcome="buried").run("a", 4).run("a", 5).broken() == []
        assert story.run("a", 6).broken() == ["duplicate"]

    @pytest.mark.medium
    def test_once_allows_no_second_effect_whatever_the_reason(self):
        story = Story(once=True).publish("a").run("a", 1).fault(Harm.KILL, 1.5)
        assert story.run("a", 2, outcome="skipped").broken() == []
        assert story.run("a", 3).broken() == ["once"]


class TestOrderAndLimits:
    def two(self, broker="postgresql", **workload):
        return Story(broker, **workload).publish("a").publish("b", 0.5)

    @pytest.mark.medium
    def test_events_of_a_key_keep_their_order(self):
        assert self.two(ordered=True).run("a", 1).run("b", 2).broken() == []
        assert self.two(ordered=True).run("b", 1).run("a", 2).broken() == ["order"]
        assert self.two().run("b", 1).run("a", 2).broken() == []

    @pytest.mark.medium
    def test_a_retry_keeps_its_place(self):
        story = self.two(ordered=True).run("a", 1, outcome="failed").run("b", 2).run("a", 3, attempt=2)
        assert story.broken() == ["order"]

    @pytest.mark.medium
    def test_a_dead_letter_lets_others_go_on(self):
        assert self.two(ordered=True).run("a", 1, outcome="buried").dead("a").run("b", 2).broken() == []

    @pytest.mark.medium
    def test_other_keys_do_not_wait(self):
        assert Story(ordered=True).publish("a").publish("b", 0.5, key="other").run("b", 1).run("a", 1).broken() == []

    @pytest.mark.medium
    @pytest.mark.parametrize(("most", "broken"), [(1, ["limit"]), (2, [])])
    def test_a_limit_holds(self, most, broken):
        assert self.two(limit=most).run("a", 1, 3).run("b", 2, node=TWO).broken() == broken

    @pytest.mark.medium
    def test_a_killed_run_counts_until_its_last_sign_of_life(self):
        for last, broken in ((1.9, []), (5, ["limit"])):
            story = self.two(limit=1).run("a", 1, last, "killed").fault(Harm.KILL, 1.9, nodes=[ONE])
            assert story.run("a", 2, node=TWO).run("b", 6).broken() == broken

    @pytest.mark.medium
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

    @pytest.mark.medium
    @pytest.mark.parametrize(("frozen_until", "broken"), [(1.6, ["limit"]), (9, [])])
    def test_on_rabbitmq_a_frozen_consumer_cannot_stop_its_worker(self, frozen_until, broken):
        story = self.two("rabbitmq", limit=1).run("a", 1, 9).fault(Harm.DISCONNECT, 2, nodes=[ONE])
        story.fault(Harm.STALL, 1.5, frozen_until, [ONE])
        assert story.run("a", 5.5, node=TWO).run("b", 10).broken() == broken

    @pytest.mark.medium
    def test_events_are_repeated_in_their_order(self):
        story = self.two(ordered=True).run("a", 1).run("b", 2).fault(Harm.KILL, 2.6, nodes=[ONE])
        assert story.run("a", 20, node=TWO).broken() == ["order"]
        assert story.run("b", 21, node=TWO).broken() == []


class TestSizes:
    def together(self, *pids, pool=None, **workload):
        """An event runs in each of these executors of one consumer, all at the same time."""
        story = Story(**workload)
        story.plan.pools = {ONE: pool} if pool else {}
        for number, pid in enumerate(pids):
            story.publish(str(number)).run(str(number), 20, 22, pid=pid)
        return story

    @pytest.mark.medium
    @pytest.mark.parametrize("pool", [None, Pool(4, 4)])
    def test_a_declared_size_holds_in_the_consumer_and_in_each_executor(self, pool):
        size = {"pool": pool, "concurrency": 2, "processes": 2}
        assert self.together(1, 1, 2, 2, **size).broken() == []
        assert self.together(1, 1, 2, 2, 3, **size).broken() == ["concurrency"]
        assert self.together(1, 1, 1, **size).broken() == ["concurrency"]

    @pytest.mark.medium
    def test_other_consumers_and_later_runs_do_not_count(self):
        story = self.together(1, concurrency=1).publish("a").publish("b")
        assert story.run("a", 21, node=TWO).run("b", 22).broken() == []

    @pytest.mark.medium
    def test_a_queue_without_a_size_may_use_only_a_shared_pool(self):
        undeclared = {"concurrency": None, "processes": None}
        assert self.together(1, 2, **undeclared).broken() == ["concurrency"]
        assert self.together(1, 2, pool=Pool(2, 1), **undeclared).broken() == []

    @pytest.mark.medium
    @pytest.mark.parametrize("pids", [(1, 1, 1), (1, 1, 2, 2, 3)])
    def test_a_pool_has_only_so_many_threads(self, pids):
        assert self.together(*pids[1:], pool=Pool(2, 2)).broken() == []
        assert self.together(*pids, pool=Pool(2, 2)).broken() == ["threads"]

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("keep_results", "node", "restart", "broken"),
        [(True, ONE, 1, False), (False, ONE, 1, True), (True, TWO, 1, True), (True, ONE, 9, True)],
    )
    def test_a_worker_that_an_outage_kept_from_starting_leaves_the_pool(self, keep_results, node, restart, broken):
        story = self.together(1, 2, 3, pool=Pool(1, 1), keep_results=keep_results)
        story.fault(Harm.DISCONNECT, 5, nodes=[node]).fault(Harm.STOP, restart)
        assert ("threads" in story.broken()) == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("pid", "broken"), [(2, []), (1, ["thread_safety"])])
    def test_an_event_that_is_not_thread_safe_has_no_company(self, pid, broken):
        story = self.together(1, concurrency=1, thread_safe=False)
        story.plan.workloads.append(Workload(queue="other"))
        assert story.publish("a", queue="other").run("a", 21, pid=pid).broken() == broken

    @pytest.mark.medium
    def test_all_queues_and_synchronous_flows_share_the_threads(self):
        story = self.together(1, pool=Pool(1, 1))
        story.plan.workloads.append(Workload(queue="other"))
        assert story.publish("a", queue="other").run("a", 21, pid=1).broken() == ["threads"]
        story = self.together(EXECUTOR, pool=Pool(1, 1)).publish("f", outcome=None, queue=SYNC, operations=[STEP])
        story.records.append(StepBegan(21, Step("f", (0,)), "step", ONE, EXECUTOR))
        assert story.broken() == ["threads"]

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("pids", "harm", "at", "broken"),
        [
            ((1, 2), Harm.KILL_EXECUTOR, 1, []),
            ((1, 2), Harm.KILL_EXECUTOR, 21, ["threads"]),
            ((1, 2), Harm.STALL, 1, ["threads"]),
            ((1, 2), Harm.RELOAD, 1, ["threads"]),
            ((1, 1), Harm.KILL_EXECUTOR, 1, ["threads"]),
            ((1, 2, 3), Harm.KILL_EXECUTOR, 1, ["threads"]),
        ],
    )
    def test_after_a_crash_one_suspect_runs_in_addition(self, pids, harm, at, broken):
        assert self.together(*pids, pool=Pool(1, 1)).fault(harm, at, nodes=[ONE], pid=9).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("at", "node", "pid", "broken"),
        [
            (20.5, ONE, 2, []),
            (20.5, ONE, 1, ["concurrency"]),
            (20.5, TWO, 2, ["concurrency"]),
            (21.5, ONE, 2, ["concurrency"]),
        ],
    )
    def test_after_a_reload_the_old_executor_finishes_beside_the_new_one(self, at, node, pid, broken):
        story = self.together(1, concurrency=1).fault(Harm.RELOAD, at, nodes=[node])
        assert story.publish("a").run("a", 21, pid=pid).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("dedicated", "pids", "broken"), [(True, [2], []), (False, [2], ["threads"]), (True, [2, 3], ["concurrency"])]
    )
    def test_a_dedicated_queue_runs_beside_the_pool(self, dedicated, pids, broken):
        story = self.together(1, pool=Pool(1, 1))
        story.plan.workloads.append(Workload(queue="other", dedicated=dedicated, concurrency=None, processes=None))
        for pid in pids:
            story.publish(f"other-{pid}", queue="other").run(f"other-{pid}", 21, pid=pid)
        assert story.broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("size", "events", "broken"), [(4, 5, []), (4, 6, ["recycle"]), (None, 3, ["recycle"])])
    def test_a_process_may_exceed_recycle_events_to_complete_a_batch(self, size, events, broken):
        assert self.together(*[1] * events, recycle_events=2, batch_size=size).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("size", "broken"), [(2, []), (None, ["recycle"])])
    def test_the_halves_of_a_batch_do_not_count_again(self, size, broken):
        story = Story(recycle_events=2, batch_size=size)
        for event in "ab":
            story.publish(event).run(event, 1, outcome="postponed").run(event, 2)
        assert story.broken() == broken

    @pytest.mark.medium
    def test_a_process_runs_no_more_than_recycle_events(self):
        story = Story(recycle_events=2).publish("a").publish("b").publish("c")
        story.run("a", 1, outcome="failed").run("a", 2, attempt=2).run("b", 3, pid=EXECUTOR + 1)
        assert story.run("c", 4).broken() == ["recycle"]
        story.plan.workloads[0].recycle_events = 3
        assert story.broken() == []


@pytest.mark.medium
@pytest.mark.parametrize(("broker", "broken"), [("rabbitmq", []), ("postgresql", ["concurrency"])])
def test_on_rabbitmq_reading_may_make_a_suspect_that_runs_in_addition(broker, broken):
    story = Story(broker, concurrency=1).publish("a").publish("b").remove("drop", 5)
    assert story.run("a", 10, pid=1).run("b", 10, pid=2).broken() == broken


class TestTimeLimits:
    def interrupted(self, until, **options):
        story = Story(max_attempts=1).publish("a", **options).dead("a")
        return story.run("a", 1, until, "failed", error="TimeLimitReached()")

    @pytest.mark.medium
    def test_an_event_that_hangs_is_interrupted_at_its_own_limit(self):
        assert self.interrupted(2.1, timeout=1, hangs=True).broken() == []
        assert self.interrupted(31, timeout=1, hangs=True).broken() == ["time_limit"]

    @pytest.mark.medium
    def test_a_frozen_consumer_is_late(self):
        assert self.interrupted(31, timeout=1, hangs=True).fault(Harm.EXPIRE, 1.5, 30, [ONE]).broken() == []

    @pytest.mark.medium
    def test_no_event_is_interrupted_before_its_limit(self):
        assert self.interrupted(2).broken() == ["time_limit"]
        assert self.interrupted(31).broken() == []
        assert self.interrupted(31, timeout=120).broken() == ["time_limit"]

    @pytest.mark.medium
    def test_an_event_without_a_limit_has_that_of_its_queue(self):
        story = self.interrupted(31)
        story.plan.workloads[0].timeout = 600
        assert story.broken() == ["time_limit"]

    @pytest.mark.medium
    @pytest.mark.parametrize(("hangs", "broken"), [(True, []), (False, ["buried"])])
    def test_the_cancellation_of_an_async_worker_that_hangs_is_a_failure(self, hangs, broken):
        story = Story(max_attempts=1, is_async=True).publish("a", timeout=1, hangs=hangs).dead("a")
        assert story.run("a", 1, 2, "aborted", error="CancelledError()").broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("frozen", "node", "broken"),
        [(21, ONE, []), (21, TWO, ["buried"]), (1, ONE, ["buried"]), (40, ONE, ["buried"])],
    )
    def test_a_freeze_may_carry_an_event_that_hangs_to_its_hard_limit(self, frozen, node, broken):
        story = Story(max_attempts=1).publish("a", timeout=1, hangs=True).run("a", 20.5, 21, "killed")
        assert story.fault(Harm.STALL, frozen, frozen + 10, [node]).dead("a", crashes=1).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("until", "broken"), [(2.5, []), (10, ["time_limit"])])
    def test_a_hard_limit_kills_the_executor(self, until, broken):
        story = Story(max_attempts=1).publish("a", hard_timeout=1, hangs=True).dead("a", crashes=1)
        assert story.run("a", 1, until, "killed").broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("pid", "broken"), [(EXECUTOR, []), (EXECUTOR + 1, ["duplicate"])])
    def test_only_the_neighbours_in_that_executor_run_again(self, pid, broken):
        story = Story(max_attempts=1).publish("a", hard_timeout=1, hangs=True).dead("a", crashes=1).publish("b")
        story.run("a", 1, 2.5, "killed").run("b", 2, 2.5, "killed", pid=pid)
        assert story.run("b", 3, pid=EXECUTOR + 2).broken() == broken


class TestOtherPromises:
    @pytest.mark.medium
    def test_a_delayed_event_does_not_run_early(self):
        assert Story().publish("a", delay=2).run("a", 2).broken() == []
        assert Story().publish("a", delay=2).run("a", 1.9).broken() == ["early"]

    @pytest.mark.parametrize(("at", "broken"), [(1.0, []), (0.9, ["early"])])
    def test_merged_events_run_at_the_earliest_of_their_times(self, at, broken):
        story = Story(unique=True).publish("a", delay=1).publish("b", at=0.1, delay=5)
        assert story.run("b", at).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize("once", [False, True])
    def test_a_confirmed_cancel_holds(self, once):
        assert Story(once=once).publish("a").cancel("a", 1, True).broken() == []
        assert Story(once=once).publish("a").cancel("a", 1, True).run("a", 2).broken() == ["cancel"]
        assert Story(once=once).publish("a").cancel("a", 1, None).run("a", 2).broken() == []
        assert Story(once=once).publish("a").cancel("a", 1, False).broken() == ["lost"]

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("broker", "kill", "broken"),
        [("postgresql", 1.5, ["cancel"]), ("rabbitmq", 1.5, []), ("rabbitmq", 20, ["cancel"])],
    )
    def test_a_cancel_holds_through_a_kill_unless_only_the_consumer_knew_of_it(self, broker, kill, broken):
        assert Story(broker).publish("a").cancel("a", 1, True).fault(Harm.KILL, kill).run("a", 21).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("status", "broken"),
        [(("done", result_of("a")), []), (("done", None), ["result"]), (("unknown", None), ["result"])],
    )
    def test_a_result_is_kept(self, status, broken):
        story = Story(keep_results=True).publish("a").run("a", 1)
        story.state.results["a"] = status
        assert story.broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("once", "crashes", "broken"), [(True, True, False), (True, False, True), (False, True, True)]
    )
    def test_once_loses_the_result_of_an_event_that_is_buried_after_its_commit(self, once, crashes, broken):
        story = Story(keep_results=True, once=once, max_attempts=1).publish("a").run("a", 1)
        story.state.results["a"] = ("unknown", None)
        if crashes:
            story.fault(Harm.KILL_EXECUTOR, 1.6, nodes=[ONE], pid=EXECUTOR)
        assert story.broken() == ["result"]
        story.records.append(Requeue(10, "a"))
        assert story.run("a", 11, outcome="skipped").broken() == ["result"] * broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("unique", "node", "broken"), [(True, ONE, []), (True, TWO, ["result"]), (False, ONE, ["result"])]
    )
    def test_unique_may_replace_an_event_whose_outcome_was_lost(self, unique, node, broken):
        story = Story(keep_results=True, unique=unique).publish("a").run("a", 1).fault(Harm.KILL, 1.6, nodes=[node])
        story.state.results = {"a": ("unknown", None), "b": ("done", result_of("b"))}
        assert story.publish("b", 2).run("b", 10).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("attempts", "broken"), [(1, []), (3, ["result"])])
    def test_unique_may_replace_an_event_whose_burial_was_lost(self, attempts, broken):
        story = (
            Story(keep_results=True, unique=True, max_attempts=attempts).publish("a").run("a", 1, outcome="killed")
        )
        story.state.effects["a"], story.state.results = 1, {"a": ("dead", None), "b": ("done", result_of("b"))}
        assert story.fault(Harm.KILL, 1.6, nodes=[ONE]).publish("b", 2).run("b", 10).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("attempts", "broken"), [(1, []), (3, ["result"])])
    def test_once_loses_its_result_also_if_the_burial_is_lost(self, attempts, broken):
        story = Story(keep_results=True, once=True, max_attempts=attempts).publish("a").run("a", 1, outcome="killed")
        story.fault(Harm.KILL, 1.6, nodes=[ONE]).run("a", 2, outcome="skipped", node=TWO)
        story.state.effects["a"], story.state.results["a"] = 1, ("unknown", None)
        assert story.broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("broker", "node", "lost_until", "broken"),
        [
            ("rabbitmq", ONE, 10, []),
            ("rabbitmq", ONE, 2, ["left"]),
            ("rabbitmq", PUBLISHER, 10, ["left"]),
            ("postgresql", ONE, 10, ["left"]),
            ("sqlite", ONE, 10, ["left"]),
        ],
    )
    def test_only_a_lost_consumer_leaves_a_cancelled_flow_running(self, broker, node, lost_until, broken):
        story = FlowStory(STEP, queue=SYNC).fault(Harm.DISCONNECT, 1, lost_until, [node]).cancel("f", 10, True)
        story.plan.broker = broker
        story.state.left[f"running in {SYNC}"] = 1
        assert story.broken() == broken

    @pytest.mark.medium
    def test_nothing_is_left(self):
        story = Story()
        story.state.left["rows in events"] = 1
        assert story.broken() == ["left"]

    @pytest.mark.medium
    def test_processes_survive(self):
        story = Story()
        story.records.append(Trouble(1, ONE, "ended by itself with status 1"))
        assert story.broken() == ["process"]


@pytest.mark.medium
def test_a_report_has_the_command_the_faults_and_the_events_concerned():
    story = Story().publish("twice").run("twice", 1).run("twice", 2, node=TWO).publish("good").run("good", 1)
    story.fault(Harm.STALL, 1, nodes=[TWO])
    text = report.failure(story.plan, story.records, check(story.plan, story.records), Path("/logs"))
    for part in ("make soak CASE=chaos BROKER=postgresql SEED=7", "/logs", "a_fault", "twice", f"attempt 1 on {TWO}"):
        assert part in text
    assert "good" not in text


STEP, ONCE = Operation("step"), Operation("step", once=True)
WAIT = Operation("wait", seconds=10)


class FlowStory(Story):
    """Builds the history of the flow "f", which is published at time 0."""

    def __init__(self, *operations, broker="postgresql", **options):
        super().__init__(broker)
        self.publish("f", operations=list(operations), **options)

    def step(self, place, at, outcome="done", node=ONE, item=0, effect=False):
        step, run = Step("f", place if isinstance(place, tuple) else (place,), item), str(len(self.records))
        self.records.append(StepBegan(at, step, run, node, EXECUTOR))
        if outcome != "killed":
            self.records.append(Ended(at + 0.5, run, outcome))
        if effect:
            self.state.effects[step.name] = self.state.effects.get(step.name, 0) + 1
        return self

    def reach(self, index, at):
        self.records.append(Reached(at, "f", (index,)))
        return self

    def notify(self, value, at, **options):
        return self.publish(f"notification-{at}", at, key=value, notifies="f", **options)

    def requeue(self, at):
        self.records.append(Requeue(at, "f"))
        return self

    def returns(self, *values):
        self.state.results["f"] = ("done", list(values))
        return self


class TestTheEndOfAFlow:
    @pytest.mark.medium
    def test_a_flow_ends(self):
        assert FlowStory(STEP).step(0, 1).returns("f:0").broken() == []
        assert FlowStory(STEP).step(0, 1).broken() == ["flow_lost"]

    @pytest.mark.medium
    def test_a_failover_may_lose_only_a_start_that_the_replica_lacked(self):
        assert FlowStory(STEP, at=11).fault(Harm.REWIND, 10, 12).broken() == []
        assert FlowStory(STEP, at=9).fault(Harm.REWIND, 10, 12).broken() == ["flow_lost"]

    @pytest.mark.medium
    def test_a_start_that_was_rolled_back_does_not_run(self):
        assert FlowStory(STEP, outcome="rolled back").broken() == []
        assert FlowStory(STEP, outcome="rolled back").step(0, 1).broken() == ["flow_phantom"]

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("result", "broken"),
        [(["f:0#1", "f:0#2"], []), (["f:0#2", "f:0#1"], ["flow_result"]), (["f:0#1"], ["flow_result"])],
    )
    def test_the_result_has_those_of_all_steps_in_order(self, result, broken):
        story = FlowStory(Operation("each", items=2)).step(0, 1, item=2).step(0, 2, item=1)
        assert story.returns(*result).broken() == broken

    @pytest.mark.medium
    def test_no_step_is_skipped(self):
        assert FlowStory(STEP, STEP).step(1, 1).returns("f:0", "f:1").broken() == ["flow_result"]

    @pytest.mark.medium
    def test_only_a_final_failure_buries(self):
        assert FlowStory(STEP).step(0, 1, "buried").dead("f").broken() == []
        assert FlowStory(STEP).step(0, 1, "failed").dead("f").broken() == ["flow_buried"]

    @pytest.mark.medium
    def test_a_failure_that_the_flow_catches_does_not(self):
        story = FlowStory(Operation("step", once=True, trouble="gives up")).step(0, 1, "buried").returns("f:0")
        assert story.broken() == []
        assert story.dead("f").broken() == ["flow_buried"]

    @pytest.mark.medium
    def test_a_dead_child_has_a_dead_parent(self):
        story = FlowStory(Operation("child", operations=[STEP])).step((0, 0), 1, "buried").dead("step-of-a-child")
        assert "flow_buried" in story.broken()
        assert story.dead("f").broken() == []

    @pytest.mark.medium
    @pytest.mark.parametrize(("second", "broken"), [("step-1", []), ("step-2", ["flow_buried"])])
    def test_a_duplicate_of_a_child_has_its_own_dead_letter(self, second, broken):
        story = FlowStory(Operation("child", operations=[STEP])).step((0, 0), 1, "buried").dead("f").dead("step-1")
        assert story.dead(second).fault(Harm.KILL, 1).broken() == broken

    @pytest.mark.medium
    def test_crashes_need_their_faults(self):
        story = FlowStory(STEP).step(0, 1, "killed").dead("f", crashes=1)
        assert story.broken() == ["flow_buried"]
        assert story.fault(Harm.KILL_EXECUTOR, 1.2, nodes=[ONE], pid=EXECUTOR).broken() == []

    @pytest.mark.medium
    @pytest.mark.parametrize(("harm", "broken"), [(Harm.KILL_EXECUTOR, []), (Harm.STALL, ["flow_buried"])])
    def test_a_flow_may_crash_after_a_finished_step(self, harm, broken):
        story = FlowStory(STEP, STEP).step(0, 1).dead("f", crashes=1)
        assert story.fault(harm, 20, nodes=[ONE], pid=9).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("kills", "error", "broken"),
        [(3, "its executor died", []), (2, "its executor died", ["flow_buried"]), (3, "KeyError", ["flow_buried"])],
    )
    def test_three_crashes_of_a_child_bury_its_parent(self, kills, error, broken):
        story = FlowStory(Operation("child", operations=[STEP])).dead("f", f"step 'child' failed: {error}")
        for at in range(10, 10 + 10 * kills, 10):
            story.step((0, 0), at, "killed").fault(Harm.KILL_EXECUTOR, at + 0.2, nodes=[ONE], pid=EXECUTOR)
        assert story.broken() == broken

    @pytest.mark.medium
    def test_a_dead_flow_has_a_dead_letter(self):
        story = FlowStory(STEP).step(0, 1, "buried")
        story.state.results["f"] = ("dead", None)
        assert story.broken() == ["flow_buried", "flow_lost"]

    @pytest.mark.medium
    def test_a_requeue_resumes_a_dead_flow_unless_a_fault_hits_it(self):
        story = FlowStory(STEP).step(0, 1, "buried").requeue(20).dead("f")
        assert story.fault(Harm.KILL, 2, nodes=[PUBLISHER]).broken() == ["flow_buried"]
        assert story.fault(Harm.KILL, 20.1, nodes=[PUBLISHER]).broken() == []

    @pytest.mark.medium
    @pytest.mark.parametrize("event", ["f", "step-of-a-child"])
    def test_no_checkpoint_is_left(self, event):
        story = FlowStory(STEP).step(0, 1).returns("f:0")
        story.state.checkpoints[event] = ["work"]
        assert story.broken() == ["checkpoints_left"]

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("row", "node", "broken"), [("!key", ONE, False), ("!key", TWO, True), ("work", ONE, True)]
    )
    def test_a_consumer_that_has_lost_the_flow_may_leave_the_result_of_once(self, row, node, broken):
        story = FlowStory(ONCE).fault(Harm.EXPIRE, 1, 8, [node]).cancel("f", 3, True).step(0, 8, effect=True)
        story.state.checkpoints["f"] = [row]
        assert ("checkpoints_left" in story.broken()) == broken

    @pytest.mark.medium
    @pytest.mark.parametrize("row", ["?go", "!-cancelled"])
    def test_a_notification_or_a_tombstone_is_kept_only_for_a_flow_that_never_began(self, row):
        done, cancelled = FlowStory(STEP).step(0, 1).returns("f:0"), FlowStory(STEP).cancel("f", 1, True)
        done.state.checkpoints = cancelled.state.checkpoints = {"f": [row]}
        assert (done.broken(), cancelled.broken()) == (["checkpoints_left"], [])


class TestSteps:
    def twice(self, outcome="done"):
        return FlowStory(STEP).step(0, 21, outcome).step(0, 60, node=TWO).returns("f:0")

    @pytest.mark.medium
    def test_a_second_run_needs_a_reason(self):
        assert self.twice().broken() == ["step_repeated"]
        assert self.twice("failed").broken() == []
        assert self.twice("buried").broken() == ["step_repeated"]
        assert self.twice("buried").requeue(50).broken() == []
        assert self.twice().requeue(50).broken() == ["step_repeated"]

    @pytest.mark.medium
    @pytest.mark.parametrize("harm", [Harm.KILL, Harm.KILL_EXECUTOR, Harm.DISCONNECT, Harm.EXPIRE, Harm.REWIND])
    def test_a_fault_is_one_only_before_the_checkpoint(self, harm):
        assert self.twice().fault(harm, 21.6, nodes=[ONE], pid=EXECUTOR).broken() == []
        assert self.twice().fault(harm, 21.6, nodes=[TWO]).broken() == ["step_repeated"]
        assert self.twice().fault(harm, 40, nodes=[ONE], pid=EXECUTOR).broken() == ["step_repeated"]

    @pytest.mark.medium
    @pytest.mark.parametrize(("hook", "at", "broken"), [(3, 33, False), (None, 33, True), (3, 45, True)])
    def test_a_burial_is_stored_only_after_its_hook(self, hook, at, broken):
        story = self.twice("buried").fault(Harm.KILL, at, nodes=[ONE])
        story.plan.on_buried = hook
        assert story.broken() == (["step_repeated"] if broken else [])

    @pytest.mark.medium
    @pytest.mark.parametrize(("runs", "broken"), [(2, []), (3, ["step_repeated"])])
    def test_one_fault_may_undo_the_burials_of_a_child_and_of_its_parent(self, runs, broken):
        story = FlowStory(Operation("child", operations=[STEP])).step((0, 0), 21, "buried").dead("f")
        for number in range(runs):
            story.step((0, 0), 40 + 20 * number, "buried", node=TWO)
        assert story.fault(Harm.KILL, 21.6, nodes=[ONE]).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("outcome", "at", "broken"), [("buried", 22, False), ("buried", 40, True), ("done", 22, True)]
    )
    def test_a_lost_consumer_may_revive_the_parent_of_a_buried_step(self, outcome, at, broken):
        story = FlowStory(Operation("each", items=1)).step(0, 21, outcome, item=1).step(0, 60, item=1)
        assert story.returns("f:0#1").fault(Harm.KILL, at, nodes=[TWO]).broken() == ["step_repeated"] * broken

    @pytest.mark.medium
    def test_one_fault_explains_one_run(self):
        assert self.twice().step(0, 70).fault(Harm.KILL, 21.6, nodes=[ONE]).broken() == ["step_repeated"]

    @pytest.mark.medium
    @pytest.mark.parametrize(("until", "broken"), [(22, ["step_repeated"]), (46.5, [])])
    def test_a_stop_cuts_a_step_only_after_its_grace(self, until, broken):
        assert self.twice("killed").fault(Harm.STOP, 21.1, until, [ONE]).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("node", "broken"), [(ONE, []), (TWO, ["step_repeated"])])
    def test_each_consumer_has_its_own_grace(self, node, broken):
        story = self.twice("killed").fault(Harm.STOP, 21.1, 22, [ONE])
        story.plan.options = {node: ["--grace", "0.5"]}
        assert story.broken() == broken

    @pytest.mark.medium
    def test_two_consumers_hold_a_step_only_if_a_fault_has_duplicated_its_event(self):
        story = FlowStory(STEP).step(0, 21).step(0, 21.2, node=TWO).returns("f:0")
        assert story.fault(Harm.KILL, 10, nodes=[PUBLISHER]).broken() == ["step_repeated"]
        assert story.fault(Harm.RELOAD, 10, nodes=[ONE]).broken() == ["step_repeated"]
        assert story.fault(Harm.KILL, 10, nodes=[ONE]).broken() == []

    def late(self):
        return FlowStory(STEP, STEP).step(0, 21).step(1, 22, node=TWO).step(0, 30).returns("f:0", "f:1")

    @pytest.mark.medium
    @pytest.mark.parametrize("harm", [Harm.KILL, Harm.KILL_EXECUTOR, Harm.DISCONNECT])
    def test_a_step_never_runs_after_a_later_one(self, harm):
        assert self.late().fault(harm, 21.6, nodes=[ONE], pid=EXECUTOR).broken() == ["step_order"]

    @pytest.mark.medium
    def test_unless_a_failover_has_lost_its_checkpoint(self):
        assert self.late().fault(Harm.REWIND, 20, 23).broken() == []
        assert self.late().fault(Harm.REWIND, 22.1, 23).broken() == ["step_order"]

    @pytest.mark.medium
    def test_or_its_consumer_was_frozen_while_another_took_over(self):
        assert self.late().fault(Harm.EXPIRE, 21.6, 29.9, [ONE]).broken() == []

    @pytest.mark.medium
    def test_a_parent_waits_for_its_child(self):
        story = FlowStory(Operation("child", operations=[STEP]), STEP).step(1, 1).step((0, 0), 2)
        assert story.returns("f:0.0", "f:1").broken() == ["step_order"]

    @pytest.mark.medium
    def test_once_has_exactly_one_effect_whatever_the_faults(self):
        story = FlowStory(ONCE).step(0, 1).fault(Harm.KILL, 1.5).fault(Harm.KILL, 2.5).returns("f:0")
        assert story.broken() == ["step_once"]
        assert story.step(0, 2, effect=True).broken() == []
        assert story.step(0, 3, effect=True).broken() == ["step_once"]


class TestWaits:
    def waits(self, value, **options):
        return FlowStory(WAIT, STEP, **options).reach(0, 1).reach(0, 30).step(1, 30).returns(value, "f:1")

    @pytest.mark.medium
    @pytest.mark.parametrize("transaction", [False, True])
    def test_a_notification_that_is_committed_before_the_deadline_wins(self, transaction):
        assert self.waits("yes").notify("yes", 10, transaction=transaction).broken() == []
        story = self.waits(TIMED_OUT, broker="rabbitmq").notify("yes", 10, transaction=transaction)
        assert story.fault(Harm.KILL, 10.5).broken() == ["notification"]

    @pytest.mark.medium
    def test_a_later_one_may_win_or_lose(self):
        assert self.waits("yes").notify("yes", 12).broken() == []
        assert self.waits(TIMED_OUT).notify("yes", 12).broken() == []

    @pytest.mark.medium
    def test_a_failover_may_lose_it(self):
        assert self.waits(TIMED_OUT).notify("yes", 5).fault(Harm.REWIND, 4, 6).broken() == []
        assert self.waits(TIMED_OUT).notify("yes", 3).fault(Harm.REWIND, 4, 6).broken() == ["notification"]

    @pytest.mark.medium
    @pytest.mark.parametrize(("transaction", "broken"), [(True, []), (False, ["notification"])])
    def test_a_timeout_cannot_see_the_outbox_of_a_database_that_is_down(self, transaction, broken):
        story = self.waits(TIMED_OUT, broker="rabbitmq").notify("yes", 5, transaction=transaction)
        assert story.fault(Harm.DISCONNECT, 5.1, 12).broken() == broken

    @pytest.mark.medium
    def test_one_that_was_rolled_back_never_arrives(self):
        assert self.waits(TIMED_OUT).notify("yes", 5, outcome="rolled back").broken() == []
        assert self.waits("yes").notify("yes", 5, outcome="rolled back").broken() == ["notification"]

    @pytest.mark.medium
    def test_copies_with_one_event_id_end_one_wait(self):
        story = FlowStory(WAIT, WAIT).reach(0, 1).reach(1, 3).notify("yes", 2).notify("yes", 4)
        assert story.returns("yes", TIMED_OUT).broken() == []
        assert story.returns("yes", "yes").broken() == ["notification"]

    @pytest.mark.medium
    @pytest.mark.parametrize(("operation", "result"), [(WAIT, [TIMED_OUT]), (Operation("sleep", seconds=10), [])])
    @pytest.mark.parametrize(("at", "broken"), [(11, []), (10, ["flow_early"])])
    def test_a_sleep_or_a_timeout_does_not_end_early(self, operation, result, at, broken):
        assert FlowStory(operation, STEP).reach(0, 1).step(1, at).returns(*result, "f:1").broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("at", "broken"), [(12, False), (8, True)])
    def test_a_wait_times_out_when_it_is_due_after_a_restore_has_lost_its_notification(self, at, broken):
        story = FlowStory(WAIT, STEP).reach(0, 1).fault(Harm.REWIND, 2, 6).notify("yes", 3).step(1, 4)
        assert ("flow_early" in story.step(1, at).returns(TIMED_OUT, "f:1").broken()) == broken


class TestCancelledFlows:
    def begun(self, answer):
        return FlowStory(ONCE, WAIT, ONCE).step(0, 1, effect=True).reach(1, 2).cancel("f", 3, answer)

    @pytest.mark.medium
    def test_a_flow_that_has_begun_compensates(self):
        assert FlowStory(ONCE).cancel("f", 1, True).broken() == []
        assert self.begun(True).broken() == ["flow_cancel"]
        assert self.begun(True).step(COMPENSATION, 4, effect=True).broken() == []

    @pytest.mark.medium
    def test_a_cancelled_flow_does_not_end_as_done(self):
        story = FlowStory(STEP).cancel("f", 1, True).step(0, 2).returns("f:0")
        assert story.broken() == ["flow_cancel"]

    @pytest.mark.medium
    @pytest.mark.parametrize(("cancelled", "broken"), [(4, []), (2, ["flow_cancel"])])
    def test_a_flow_without_a_step_left_ends_normally(self, cancelled, broken):
        story = FlowStory(STEP, ONCE).step(0, 1).step(1, 3, effect=True).returns("f:0", "f:1")
        assert story.cancel("f", cancelled, True).broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("node", "at", "broken"), [(ONE, 9, False), (TWO, 9, True), (ONE, 30, True)])
    def test_a_consumer_that_was_cut_off_may_finish_the_last_step(self, node, at, broken):
        story = FlowStory(STEP, ONCE).step(0, 1).fault(Harm.DISCONNECT, 1.2, 8, [node]).cancel("f", 8, True)
        assert ("flow_cancel" in story.step(1, at, effect=True).returns("f:0", "f:1").broken()) == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("kills", "letters", "broken"), [(3, 1, False), (2, 1, True), (3, 0, True)])
    def test_a_child_that_crashes_bury_does_not_compensate(self, kills, letters, broken):
        story = FlowStory(Operation("child", operations=[ONCE, STEP, ONCE]), ONCE).step((0, 0), 1, effect=True)
        story.cancel("f", 2, True).step(COMPENSATION, 3, effect=True)
        for number in range(kills):
            story.fault(Harm.KILL_EXECUTOR, 4 + number, nodes=[ONE], pid=number)
        if letters:
            story.dead("step-of-a-child", crashes=kills)
        assert ("flow_cancel" in story.broken()) == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("node", "since", "broken"), [(ONE, 2, False), (TWO, 2, True), (ONE, 4.5, True)])
    def test_on_rabbitmq_a_frozen_consumer_may_start_a_step_after_the_compensation(self, node, since, broken):
        story = FlowStory(ONCE, ONCE).fault(Harm.STALL, since, 5, [node]).cancel("f", 2, None)
        story.step(COMPENSATION, 4.4, node=TWO, effect=True).step(0, 5, effect=True)
        assert "step_order" in story.broken()
        story.plan.broker = "rabbitmq"
        assert ("step_order" in story.broken()) == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(
        ("broker", "cancelled", "broken"),
        [
            ("rabbitmq", 22.1, []),
            ("rabbitmq", 0.5, ["flow_cancel"]),
            ("rabbitmq", 29, ["flow_cancel"]),
            ("postgresql", 22.1, ["flow_cancel"]),
        ],
    )
    def test_a_consumer_that_was_cut_off_may_begin_a_flow_that_then_ends(self, broker, cancelled, broken):
        story = FlowStory(Operation("child", operations=[STEP])).fault(Harm.DISCONNECT, 21, 22)
        story.plan.broker = broker
        assert story.cancel("f", cancelled, True).step((0, 0), 30).returns("f:0.0").broken() == broken

    @pytest.mark.medium
    @pytest.mark.parametrize(("since", "until", "broken"), [(2.5, 5, False), (3.5, 5, True), (2.2, 2.5, True)])
    def test_a_flow_goes_on_after_its_compensation_only_if_the_cancellation_was_lost(self, since, until, broken):
        story = self.begun(True).step(COMPENSATION, 4).fault(Harm.REWIND, since, until).step(2, 30, effect=True)
        assert ("step_order" in story.broken()) == broken

    @pytest.mark.medium
    def test_a_flow_that_never_suspends_gets_no_new_event(self):
        story = FlowStory(STEP).fault(Harm.DISCONNECT, 1, 2, [TWO])
        story.plan.broker = "rabbitmq"
        assert story.cancel("f", 2.1, True).step(0, 10).returns("f:0").broken() == ["flow_cancel"]

    @pytest.mark.medium
    def test_a_refused_cancellation_changes_nothing(self):
        assert self.begun(False).step(COMPENSATION, 4, effect=True).broken() == ["flow_cancel", "flow_lost"]

    @pytest.mark.medium
    def test_its_child_compensates_too_and_the_parent_does_not_wait_for_that(self):
        story = FlowStory(Operation("child", operations=[ONCE, STEP, ONCE]), ONCE).step((0, 0), 1, effect=True)
        assert story.cancel("f", 2, True).step(COMPENSATION, 3, effect=True).broken() == ["flow_cancel"]
        assert story.step((0, 1), 4).step((0, COMPENSATION), 5, effect=True).broken() == []


@pytest.mark.medium
def test_a_report_has_the_steps_and_notifications_of_a_flow():
    story = FlowStory(WAIT, STEP).reach(0, 1).notify("yes", 2).step(1, 11, node=TWO).returns(TIMED_OUT, "f:1")
    text = report.failure(story.plan, story.records, check(story.plan, story.records), Path("/logs"))
    for part in ("notification yes: committed", "it reaches operation (0,)", f"step f:1 on {TWO}"):
        assert part in text
