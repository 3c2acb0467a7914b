"""Jobs that are not thread-safe and do not say so, under ``postroom worker``."""

import pytest

from postroom import job
from postroom.errors import DeclarationError
from testbed.scene import ROOT


def start(stage, *flags, **environment):
    return stage.fork("-m", "postroom", "worker", "--app", "tests.apps.unsafe", *flags, **environment)


def start_beside_a_long_job(stage, *flags):
    stage.publish("stays", {})
    start(stage, *flags)
    stage.until(lambda: stage.ns("begin"))


@pytest.mark.medium
@pytest.mark.parametrize("flags", [(), pytest.param(("--processes", "1", "--threads", "4"), marks=pytest.mark.slow)])
def test_chdir_moves_no_other_job(stage, flags):
    start_beside_a_long_job(stage, *flags)
    names = [f"customer{number}" for number in range(4)]
    stage.publish("moves", *[{"name": name} for name in names])
    stage.until(lambda: len(stage.ns()) == 4)
    stage.open_gate()
    stage.until(lambda: len(stage.ns()) == 5)
    directories = {each["n"]: each["directory"] for each in stage.effects("end")}
    assert directories == {"stays": ROOT.name} | {name: name for name in names}
    assert {each["attempt"] for each in stage.effects("end")} == {1}
    assert stage.ns("begin").count("stays") == 1
    assert stage.ns("caught") == []


@pytest.mark.slow
def test_a_lone_job_that_calls_chdir_runs_once_and_the_next_starts_in_the_usual_directory(stage):
    start(stage)
    for number in range(3):
        stage.publish("moves", {"name": f"customer{number}"})
        stage.until(lambda number=number: len(stage.ns()) > number)
    assert [each["directory"] for each in stage.effects("begin")] == [ROOT.name] * 3
    assert stage.log().count("moves is not thread-safe") == 1


@pytest.mark.slow
def test_a_job_that_sets_a_signal_handler_gets_a_main_thread(stage):
    start_beside_a_long_job(stage)
    stage.publish("alarms", {"name": "first"}, {"name": "second"})
    stage.until(lambda: len(stage.ns()) == 2)
    assert [(each["attempt"], each["is_main"]) for each in stage.effects("end")] == [(1, True)] * 2
    stage.open_gate()


@pytest.mark.slow
def test_what_cannot_be_isolated_is_named_once(stage):
    start(stage, WITH_ALARM="1")
    for number, queue in enumerate(["draws", "draws", "delegates"]):
        stage.publish(queue, {})
        stage.until(lambda number=number: len(stage.ns()) > number)
    stage.until(lambda: "os.chdir" in stage.log())
    warnings = "".join(line for line in stage.log().splitlines() if "thread_safe=False" in line)
    assert [warnings.count(name) for name in ("SIGALRM", "matplotlib.pyplot", "os.chdir")] == [1, 1, 1]


@pytest.mark.usefixtures("own_registry")
def test_threads_are_refused_for_a_job_that_is_not_thread_safe():
    with pytest.raises(DeclarationError, match="replace concurrency with processes"):

        @job(thread_safe=False, concurrency=4)
        def draw() -> None: ...
