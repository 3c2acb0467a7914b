"""A handler that cannot start stops only its own queue. The other queues of its executor go on."""

import signal

import pytest

from postroom.base.wire import headers as h
from postroom.core.runtime.runtime import current
from testbed.waiting import TIMEOUT
from tests.core.consumer.simulated import SimulatedStage
from tests.core.consumer.stage import Stage, kill
from tests.forked import Process

QUEUES = ("sound", "mail", "sms", "letters")
APP = "tests.apps.brittle_ones"


def break_handler(stage: Stage, queue: str, reason: str = "no answer from its server") -> None:
    (stage.folder / f"away-{queue}").write_text(reason)


def fix_handler(stage: Stage, queue: str) -> None:
    (stage.folder / f"away-{queue}").unlink()


def pids(stage: Stage, n: int) -> set[int]:
    return {effect["pid"] for effect in stage.effects("end") if effect["n"] == n}


def count_starts(stage: Stage, queue: str) -> int:
    return len([effect for effect in stage.effects("start") if effect["queue"] == queue])


def problems(stage: Stage) -> dict[str, str]:
    reports = stage.broker.reports(dict.fromkeys(QUEUES, 0), TIMEOUT)
    return {report.queue: report.problem for report in reports if report.problem}


def attempts(stage: Stage, *ns: int) -> list[int]:
    return [effect["attempt"] for effect in stage.effects("begin") if effect["n"] in ns]


def start_without_mail(stage: Stage) -> Process:
    """Starts a consumer of all queues, of which mail cannot start."""
    break_handler(stage, "mail")
    stage.publish("sound", {"n": 1})
    stage.publish("mail", {"n": 2})
    stage.publish("sms", {"n": 3})
    consumer = stage.consumer("--all", app=APP)
    stage.until(lambda: {1, 3} <= set(stage.ns()))
    return consumer


def test_a_handler_that_cannot_start_stops_only_its_queue(simulated: SimulatedStage) -> None:
    consumer = start_without_mail(simulated)
    simulated.until(lambda: count_starts(simulated, "mail") >= 2)
    assert (
        simulated.log().count("cannot start")
        == simulated.log().count("mail cannot start, so its jobs wait. Fix the error below. Postroom keeps trying")
        == 1
    )
    assert "ConnectionError: no answer from its server" in simulated.log()
    assert problems(simulated).keys() == {"mail"}
    assert [simulated.broker.figures(queue).consumers for queue in QUEUES] == [1, 0, 1, 1]
    break_handler(simulated, "mail", "it does not know us")
    simulated.until(lambda: "it does not know us" in simulated.log())
    # The others' executor was not started for it again.
    assert count_starts(simulated, "sms") == 1
    assert pids(simulated, 1) == pids(simulated, 3)
    fix_handler(simulated, "mail")
    simulated.until(lambda: all(simulated.empty(queue) for queue in QUEUES))
    assert simulated.log().count("cannot start") == 2
    assert "mail can start again" in simulated.log()
    assert problems(simulated) == {}
    assert (sorted(simulated.ns()), attempts(simulated, 2)) == ([1, 2, 3], [1])
    assert not pids(simulated, 2) & pids(simulated, 1)
    assert simulated.stop(consumer) == 0
    assert len(simulated.effects("stop")) == 3


@pytest.mark.slow
def test_checks_report_only_the_queue_that_cannot_start(stage: Stage) -> None:
    consumer = start_without_mail(stage)
    reason = "its executor does not start: ConnectionError: no answer from its server"
    assert problems(stage) == {"mail": reason}
    for words in (("check", "consumers"), ("check", "worker", "mail"), ("doctor",)):
        command = stage.fork("-m", "postroom", *words, "--app", APP)
        assert command.wait(TIMEOUT) == (1 if words == ("doctor",) else 2)
        lines = [line for line in stage.log(command).splitlines() if "cannot run jobs" in line]
        assert lines
        assert all("mail: " in line and reason in line for line in lines), lines
    assert stage.stop(consumer) == 0
    assert stage.broker.figures("mail").ready == 1
    assert {effect["queue"] for effect in stage.effects("stop")} == {"sms", "letters"}


def test_queues_recover_separately_if_none_could_start(simulated: SimulatedStage) -> None:
    break_handler(simulated, "mail")
    break_handler(simulated, "sms", "no route")
    simulated.publish("mail", {"n": 2})
    simulated.publish("sms", {"n": 3})
    consumer = simulated.consumer("--queue", "mail", "--queue", "sms", app=APP)
    simulated.until(lambda: count_starts(simulated, "sms") >= 2)
    assert len(simulated.children(consumer.pid)) <= 1
    fix_handler(simulated, "sms")
    simulated.until(lambda: 3 in simulated.ns())
    fix_handler(simulated, "mail")
    simulated.until(lambda: simulated.empty("mail") and simulated.empty("sms"))
    assert [simulated.log().count(f"{queue} cannot start") for queue in ("mail", "sms")] == [1, 1]
    assert simulated.stop(consumer) == 0


def test_a_reload_tolerates_only_the_handlers_that_failed_before(simulated: SimulatedStage) -> None:
    consumer = start_without_mail(simulated)
    consumer.send_signal(signal.SIGHUP)
    simulated.until(lambda: "loaded the new code" in simulated.log())
    simulated.publish("sms", {"n": 4})
    simulated.until(lambda: 4 in simulated.ns())
    assert not pids(simulated, 4) & pids(simulated, 3)
    fix_handler(simulated, "mail")
    simulated.until(lambda: simulated.empty("mail"))
    # What the code before can do, the new must be able to do too.
    break_handler(simulated, "sms", "another key")
    consumer.send_signal(signal.SIGHUP)
    simulated.until(lambda: "the new code cannot start" in simulated.log())
    simulated.publish("sms", {"n": 5})
    simulated.until(lambda: 5 in simulated.ns())
    assert pids(simulated, 5) == pids(simulated, 4)
    assert (sorted(simulated.ns()), set(attempts(simulated, *range(1, 6)))) == ([1, 2, 3, 4, 5], {1})
    assert simulated.stop(consumer) == 0


def test_suspects_run_alone_while_another_queue_cannot_start(simulated: SimulatedStage) -> None:
    consumer = simulated.consumer("--all", app=APP)
    simulated.publish("sms", {"n": 3, "do": "gate"})
    simulated.until(lambda: 3 in simulated.ns("begin"))
    break_handler(simulated, "mail")
    (killer,) = simulated.publish("sound", {"n": 1, "do": "segfault"})
    simulated.until(lambda: "another is started" in simulated.log())
    simulated.publish("mail", {"n": 2})
    simulated.open_gate()
    simulated.until(lambda: simulated.dead("sound") and simulated.empty("sound") and simulated.empty("sms"))
    assert simulated.reasons("sound").keys() == {killer}
    assert (simulated.ns(), set(attempts(simulated, 3))) == ([3], {1})
    fix_handler(simulated, "mail")
    simulated.until(lambda: simulated.empty("mail"))
    assert attempts(simulated, 2) == [1]
    assert simulated.stop(consumer) == 0


def test_a_suspect_whose_worker_cannot_start_goes_back_marked(simulated: SimulatedStage) -> None:
    simulated.consumer("--all", app=APP)
    simulated.publish("sms", {"n": 3, "do": "gate"})
    simulated.until(lambda: 3 in simulated.ns("begin"))
    break_handler(simulated, "sms")
    simulated.publish("sound", {"n": 1, "do": "segfault"})
    simulated.until(lambda: simulated.broker.peek("sms", 1))
    assert h.is_suspect(simulated.broker.peek("sms", 1)[0].headers)
    simulated.open_gate()
    fix_handler(simulated, "sms")
    simulated.until(lambda: simulated.dead("sound") and simulated.empty("sms"))
    assert (simulated.ns(), attempts(simulated, 3)) == ([3], [1, 1])


@pytest.mark.slow
def test_a_failed_restart_returns_unstarted_events_and_finishes_running_ones(either: Stage) -> None:
    stage = either
    for queue in QUEUES:
        stage.broker.declare(queue, keys=queue == "letters")
    consumer = stage.consumer("--all", app=APP)
    # Of a quick queue many are taken at once.
    stage.publish("mail", *({"n": n} for n in range(200)))
    stage.until(lambda: len(stage.ns()) == 200)
    # Any of these may come first on RabbitMQ, if they arrive while the prefetch changes.
    mails = set(range(200, 205))
    stage.publish("mail", *({"n": n, "do": "gate"} for n in sorted(mails)))
    stage.publish("letters", {"n": 500, "do": "gate"}, *({"n": n} for n in range(501, 505)), headers={h.KEY: "k"})
    # Others of it are taken too, unless the consumer has seen for long enough how slow it has become.
    stage.until(lambda: 500 in stage.ns("begin") and mails & set(stage.ns("begin")))
    (running_mail,) = mails & set(stage.ns("begin"))
    break_handler(stage, "mail")
    break_handler(stage, "letters")
    stage.publish("sound", *({"n": n} for n in range(300, 305)))  # with the third the executor is recycled
    # What was not begun is there for others; what is in hand is finished.
    stage.until(lambda: stage.broker.figures("mail").ready == 4)
    assert "mail cannot start" in stage.log()
    stage.publish("sms", {"n": 400})
    stage.publish("sound", {"n": 401})
    stage.until(lambda: {400, 401} <= set(stage.ns()))
    assert pids(stage, 401) == pids(stage, 400) != pids(stage, 0)
    stage.open_gate()
    stage.until(lambda: running_mail in stage.ns())
    fix_handler(stage, "mail")
    fix_handler(stage, "letters")
    stage.until(lambda: {*mails, 504} <= set(stage.ns()))  # RabbitMQ does not tell what is in hand
    assert sorted(stage.ns()) == [*range(205), *range(300, 305), 400, 401, *range(500, 505)]
    assert [n for n in stage.ns() if n >= 500] == [*range(500, 505)]
    assert set(attempts(stage, *range(205), *range(500, 505))) == {1}
    assert stage.dead("mail") == stage.dead("letters") == []
    assert stage.stop(consumer) == 0


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_an_ordered_event_on_rabbitmq_keeps_its_retry_through_a_failed_start(rabbit_vhost, tmp_path, request):
    stage = Stage(tmp_path, rabbit_vhost)
    request.addfinalizer(stage.end)
    stage.broker.declare("letters", keys=True)
    failing_id, _ = stage.publish("letters", {"n": 1, "do": "fail for long"}, {"n": 2}, headers={h.KEY: "k"})
    stage.consumer("--queue", "letters", app=APP)
    stage.until(lambda: "runs again in 5 minutes" in stage.log())
    (stage.folder / "fatal-letters").touch()
    kill(stage.effects("begin")[0]["pid"])
    stage.until(lambda: "letters cannot start" in stage.log())
    (stage.folder / "fatal-letters").unlink()
    stage.publish("letters", {"n": 3}, headers={h.KEY: "other"})
    stage.until(lambda: stage.ns() == [3] and stage.broker.look_in_hand("letters", failing_id))
    held = stage.broker.look_in_hand("letters", failing_id)
    assert (stage.ns("begin"), held.attempt, held.running) == ([1, 3], 2, False)


def start_with(stage: Stage, fault: str, *flags: str) -> Process:
    """Creates the file ``fault``, publishes an event to each queue, and starts a consumer of all."""
    (stage.folder / fault).touch()
    for n, queue in enumerate(QUEUES):
        stage.publish(queue, {"n": n})
    return stage.consumer("--all", *flags, app=APP)


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--processes", "2")])
def test_a_constructor_that_kills_its_process_stops_only_its_queue(stage: Stage, flags: tuple[str, ...]) -> None:
    consumer = start_with(stage, "fatal-mail", *flags)
    stage.until(lambda: set(stage.ns()) == {0, 2, 3})
    assert stage.log().count("cannot start") == stage.log().count("mail cannot start") == 1
    assert problems(stage).keys() == {"mail"}
    (stage.folder / "fatal-mail").unlink()
    stage.until(lambda: 1 in stage.ns())
    assert stage.stop(consumer) == 0


@pytest.mark.medium
@pytest.mark.parametrize("flags", [(), ("--processes", "1")])
def test_a_slow_constructor_is_logged_and_awaited(simulated: SimulatedStage, flags: tuple[str, ...]) -> None:
    start_with(simulated, "slow-mail", *flags)
    warning = "of mail is still running after 10 s, so the queue's jobs cannot start yet. It also holds up"
    simulated.until(lambda: warning in simulated.log())
    (simulated.folder / "slow-mail").unlink()
    simulated.until(lambda: len(simulated.ns()) == 4)
    assert len({effect["pid"] for effect in simulated.effects("end")}) == 1


def test_a_reload_waits_for_a_slow_constructor(simulated: SimulatedStage) -> None:
    consumer = start_with(simulated, "no fault")
    simulated.until(lambda: len(simulated.ns()) == 4)
    (simulated.folder / "slow-mail").touch()
    consumer.send_signal(signal.SIGHUP)
    simulated.until(lambda: "the startup code of mail is still running" in simulated.log())
    (simulated.folder / "slow-mail").unlink()
    simulated.until(lambda: "loaded the new code" in simulated.log())
    for queue in QUEUES:
        simulated.publish(queue, {"n": 4})
    simulated.until(lambda: len(simulated.ns()) == 8)


def test_a_queue_that_a_reload_drops_is_logged_and_no_longer_reported(simulated: SimulatedStage) -> None:
    consumer = simulated.consumer("--all", app=APP)
    simulated.until(lambda: "consuming" in simulated.log())
    del current().registry.assignments["sms"]  # The simulated processes share one import.
    consumer.send_signal(signal.SIGHUP)
    simulated.until(lambda: "this worker no longer serves sms" in simulated.log())
    reports = simulated.broker.reports(dict.fromkeys(QUEUES, 0), TIMEOUT)
    assert {report.queue for report in reports} == {"sound", "mail", "letters"}
