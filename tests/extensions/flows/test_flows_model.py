"""Compares flows with a plain interpreter of their programs, through histories of faults: see ``model``.

A failure shows a program, a history and a log. To repeat it, add the first two to ``REGRESSIONS``.
"""

from functools import cache

import pytest
from hypothesis import HealthCheck, given, settings

from tests import long_runs
from tests.extensions.flows.model.histories import (
    Cancel,
    Crash,
    Deploy,
    History,
    LostAnswer,
    Notify,
    Outage,
    Pause,
    Requeue,
    Stop,
    Twice,
)
from tests.extensions.flows.model.programs import (
    HOUR,
    MONTH,
    Added,
    Children,
    Parallel,
    Program,
    Restart,
    Sleep,
    Step,
    Try,
    Wait,
)
from tests.extensions.flows.model.strategies import cases
from tests.extensions.flows.model.world import SecondStartWorld, play, play_all

BROKEN = Program((Step(), Step(behaviour="broken")))
IDLE = 1000
"""An incident after this many ticks happens when no event is left."""
LINGERING_SEED = 5
"""With this seed, the world often lets other events run while a flow lingers."""

REGRESSIONS = {
    "an async flow catches a timeout": (Program((Wait(seconds=60),), is_async=True), History()),
    "a failing step is left if the flow is cancelled at a step that a deploy has added": (
        Program((Added(), Added("other partial"), Step(behaviour="failing"), Added("mail"))),
        History(
            (Deploy(1), Notify(5, deadline=1, event_id="first"), Deploy(9), Requeue(3, 2, repair=False), Cancel(2, 2))
        ),
    ),
    "a flow that is done cannot be cancelled": (
        Program((Sleep(), Step())),
        History((Twice(after=18, seconds=HOUR), Cancel(after=12))),
    ),
    "a requeued parent retries a child that has failed again meanwhile": (
        Program((Children((BROKEN,)),)),
        History((Requeue(IDLE, repair=False),), seed=2),
    ),
    "a requeued parent does not repeat a child that was repaired long ago": (
        Program((Children((BROKEN, Program((Sleep(MONTH),)))),)),
        History((Requeue(after=36),)),
    ),
    "a child that has crashed after its end passes on its result a month later": (
        Program((Children((Program((Step(),)),)),)),
        History((Crash(after=20), Pause(seconds=MONTH))),
    ),
    "a delivery does not start from the top after its copy has ended the flow": (
        Program((Step(behaviour="flaky"), Step(behaviour="drops"))),
        History((Twice(after=4),), seed=343),
    ),
    "a delivery does not replay the next turn that its copy has begun": (
        Program((Step(), Restart(), Wait())),
        History((Twice(),), seed=871),
    ),
    "a parent that is interrupted while it cancels a child is still cancelled": (
        Program((Children((Program((Wait(),)),)),)),
        History((Crash(after=7), Cancel(), Crash(after=7, executor=True)), seed=1),
    ),
    "a requeued parent does not repeat a child that was cancelled long ago": (
        Program((Children((Program((Step(), Wait())),)),)),
        History((Cancel(IDLE, flow=1), Pause(IDLE, MONTH), Requeue(IDLE))),
    ),
    "a step that returns None is not repeated": (Program((Step(behaviour="silent"), Sleep())), History()),
    "a redelivered wake-up publishes the timer of the next sleep": (
        Program((Sleep(), Sleep())),
        History((Crash(after=22),)),
    ),
    "a copy of a wake-up does not start a flow that has been deleted": (
        Program((Step(), Sleep())),
        History((Twice(after=18, seconds=MONTH),)),
    ),
}

ORDER = Program(
    (
        Try((Step(behaviour="broken"),), handler=(Parallel(("works", "works")),)),
        Children((Program((Step(), Sleep())),)),
        Wait(seconds=HOUR),
        Wait(("moved",), seconds=HOUR),
    )
)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("examples", [long_runs.size(120, 3000)])
def test_any_program_survives_any_history(examples):
    def draw(use):
        @settings(
            max_examples=examples, derandomize=True, database=None, deadline=None, suppress_health_check=HealthCheck
        )
        @given(cases())
        def each(case):
            use(case)

        each()

    drawn = []
    draw(drawn.append)
    try:
        play_all(list(dict.fromkeys(drawn)))  # Hypothesis draws many cases more than once.
    except AssertionError:
        draw(cache(lambda case: play(*case)))  # Hypothesis can shrink a case only if it plays them one by one.
        raise


@pytest.mark.slow
@pytest.mark.parametrize("fault", [Crash, LostAnswer, Outage, Twice])
@pytest.mark.parametrize("interval", [long_runs.size(7, 1)])
def test_an_order_survives_a_fault_at_any_point(fault, interval):
    ticks = play(ORDER, History((Notify(),))).ticks
    play_all([(ORDER, History((Notify(), fault(after)))) for after in range(0, ticks, interval)])


@pytest.mark.slow
@pytest.mark.parametrize("incident", [Crash, LostAnswer, Outage, Twice, Stop, Cancel])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_flow_that_lingers_survives_an_incident_at_any_point(incident, is_async):
    waits = Parallel(("works",), how="job"), Children((Program((Step(),)),)), Parallel(("works", "broken"))
    program = Program((Try((*waits, Step()), handler=(Step(),), cancellation=True),), is_async=is_async)
    played = play(program, History(seed=LINGERING_SEED, lingers=True))
    assert played.deliveries < play(program, History(seed=LINGERING_SEED)).deliveries
    ticks = range(0, played.ticks, long_runs.size(3, 1))
    play_all([(program, History((incident(after),), LINGERING_SEED, lingers=True)) for after in ticks])


@pytest.mark.slow
@pytest.mark.parametrize("fault", [Crash, LostAnswer, Outage])
@pytest.mark.parametrize(("how", "blind"), [("each", False), ("job", False), ("queue", True)])
def test_a_cancelled_fan_out_compensates_after_a_fault_at_any_point(how, blind, fault):
    program = Program((Try((Parallel(("works",) * 6, how=how),), handler=(Step(),), cancellation=True),))
    cancel = Cancel(after=20)
    played = play(program, History((cancel,), blind=blind))
    assert any(".except" in where for where in played.steps)
    assert sum("[" in where for where in played.steps) < 6
    ticks = range(played.ticks - cancel.after)
    play_all([(program, History((cancel, fault(after)), blind=blind)) for after in ticks])


@pytest.mark.slow
@pytest.mark.parametrize("fault", [Crash, LostAnswer, Outage, Twice])
def test_a_second_start_follows_a_cancelled_flow_after_a_fault_at_any_point(fault):
    waits = Try((Wait(),), handler=(Step(), Sleep(), Step()), cancellation=True, reraise=True)
    program = Program((Step(), waits, Step()))
    (plain,) = play_all([(program, History())], SecondStartWorld)
    assert sorted(plain.steps) == ["f/0.0", "f/0.1.except.0", "f/0.1.except.2", "g/0.0", "g/0.2"]
    histories = [
        History((fault(after),), seed=after * variant, blind=after % 2 == 1)
        for after in range(0, plain.ticks, long_runs.size(3, 1))
        for variant in range(long_runs.size(2, 8))
    ]
    for played in play_all([(program, history) for history in histories], SecondStartWorld):
        assert sorted(played.steps) == sorted(plain.steps)


@pytest.mark.medium
@pytest.mark.parametrize("name", REGRESSIONS)
def test_programs_that_once_failed_agree_with_the_model(name):
    play(*REGRESSIONS[name])


@pytest.mark.slow
@pytest.mark.parametrize(("added", "is_async"), [("mail", True), ("sms", False)])
def test_a_step_keeps_its_key_if_a_deploy_follows_a_crash_at_any_point(added, is_async):
    program, deploy = (
        Program((Added(added), Step(behaviour="flaky"), Step()), is_async=is_async),
        Deploy(between_attempts=True),
    )
    ticks = play(program, History((deploy,))).ticks
    play_all([(program, History((deploy, Crash(after)))) for after in range(ticks)])


@pytest.mark.medium
def test_a_flow_compensates_after_a_deploy_has_added_a_step():
    program = Program((Added(patched=True), Step(), Try((Wait(),), handler=(Step(),), cancellation=True)))
    played = play(program, History((Deploy(IDLE), Cancel(IDLE))))
    assert any(".except" in where for where in played.steps)
