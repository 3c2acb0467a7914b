"""Jobs that are not thread-safe and do not say so, under ``postroom worker``."""

import pytest

from postroom import job
from postroom.errors import DeclarationError
from testbed.scene import ROOT


def start(stage, *flags, **environment):
    return stage.fork("-m", "postroom", "worker", "--app", "tests.apps.unsafe", *flags, **environment)


def start_beside_a_long_job(stage, *flags, **environment):
    stage.publish("stays", {})
    start(stage, *flags, **environment)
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


@pytest.mark.parametrize("name", ["timer", pytest.param("alarm", marks=pytest.mark.slow)])
def test_an_alarm_interrupts_only_the_job_that_has_set_it(stage, name):
    start_beside_a_long_job(stage)
    stage.publish("rings", {"name": name})
    stage.until(lambda: stage.ns() or "TimeoutError" in stage.log())
    assert stage.ns() == [name]
    stage.open_gate()
    stage.until(lambda: len(stage.ns()) == 2)
    assert stage.ns("begin") == ["stays"]


@pytest.mark.parametrize("name", ["figure", pytest.param("plot", marks=pytest.mark.medium)])
def test_a_job_that_uses_pyplot_shares_no_process(stage, name):
    package = stage.folder / "matplotlib"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "pyplot.py").write_text("def figure(): ...\ndef gcf(): ...\ndef plot(): gcf()\n")
    start_beside_a_long_job(stage, PYTHONPATH=f"{stage.folder}:src:.")
    stage.publish("draws", {"name": name})
    stage.until(lambda: stage.ns("drawn"))
    (neighbour,) = stage.effects("begin")
    assert neighbour["process"] not in stage.ns("drawn")
    stage.open_gate()


@pytest.mark.medium
def test_the_words_of_an_error_isolate_no_queue(stage):
    start_beside_a_long_job(stage)
    stage.publish("complains", {})
    stage.until(lambda: stage.dead("complains"))
    assert "not thread-safe" not in stage.log()
    stage.open_gate()


@pytest.mark.medium
@pytest.mark.parametrize("flags", [(), ("--reload",)])
def test_no_audit_hook_slows_down_the_jobs(stage, flags):
    stage.publish("audits", {})
    start(stage, *flags)
    stage.until(lambda: stage.ns("hooks"))
    assert stage.ns("hooks") == [False]


@pytest.mark.slow
def test_what_cannot_be_isolated_is_named_once(stage):
    start(stage)
    stage.publish("delegates", {})
    stage.until(lambda: stage.ns() and "os.chdir" in stage.log())
    (warning,) = (line for line in stage.log().splitlines() if "thread_safe=False" in line)
    assert "a thread that a job has started uses os.chdir" in warning


@pytest.mark.usefixtures("own_registry")
def test_threads_are_refused_for_a_job_that_is_not_thread_safe():
    with pytest.raises(DeclarationError, match="replace concurrency with processes"):

        @job(thread_safe=False, concurrency=4)
        def draw() -> None: ...
