"""Django's management commands behave like the subcommands of ``postroom``."""

import argparse
import io
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, ManagementUtility, call_command

from postroom import queue_json_publish
from postroom.base.system.child_processes import PYTHONPATH_BEFORE, PYTHONPATH_END, restore_python_path
from postroom.cli import process_queue
from postroom.cli.main import add_common_arguments
from postroom.core.runtime.runtime import settings
from postroom.testing.room import Room


class Became(Exception):
    """What ``execv`` was called with."""


@pytest.fixture
def becoming(monkeypatch: pytest.MonkeyPatch) -> Callable[..., argparse.Namespace]:
    """Runs ``process_queue`` as a Django command; returns what the light process will understand."""

    def execv(program: str, command: list[str]) -> None:
        raise Became(program, command)

    monkeypatch.setattr(os, "execv", execv)
    monkeypatch.setattr("postroom.django.management.reexec.is_running_tests", lambda: False)
    monkeypatch.setenv("PYTHONPATH", "")
    monkeypatch.setenv(PYTHONPATH_BEFORE, "")  # so that it is restored
    monkeypatch.delenv(PYTHONPATH_BEFORE)
    monkeypatch.setenv(PYTHONPATH_END, "")

    def run(*words: str, **options: Any) -> argparse.Namespace:
        with pytest.raises(Became) as became:
            call_command(*words, **options)
        program, command = became.value.args
        assert program == command[0] == sys.executable
        module = command.index("-m")
        assert command[module : module + 3] == ["-m", "postroom", "process_queue"]
        parser = argparse.ArgumentParser()
        add_common_arguments(parser)
        process_queue.add_arguments(parser)
        return parser.parse_args(command[module + 3 :])

    return run


@pytest.mark.parametrize(
    "words",
    [
        ["--all"],
        ["--queue", "invites", "--queue=visits"],
        ["--all", "--grace", "3.5", "--in-process", "--broker", "memory://x"],
        ["--all", "--health", "8080", "--verbose", "--each", "--json"],
        ["--all", "--health", "[::1]:8080"],
        ["--all", "--until-empty"],
    ],
)
@pytest.mark.parametrize("command", [["process_queue"], ["postroom", "process_queue"], ["postroom", "process-queue"]])
def test_every_option_reaches_the_consumer(
    becoming: Callable[..., argparse.Namespace], command: list[str], words: list[str]
) -> None:
    parser = argparse.ArgumentParser()
    add_common_arguments(parser)
    process_queue.add_arguments(parser)
    assert becoming(*command, *words) == parser.parse_args(["--app", "django", *words])


def test_a_worker_does_not_replace_a_test(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "execv", lambda *_: pytest.fail("a worker would have replaced the test"))
    with pytest.raises(CommandError, match=r"drain\(\)"):
        call_command("postroom", "worker", "--until-empty")


def test_a_command_can_be_called_with_keywords(becoming: Callable[..., argparse.Namespace]) -> None:
    assert becoming("process_queue", queue=["invites"], grace=1).queue == ["invites"]
    assert becoming("process_queue", all=True).all


def test_the_projects_folder_stays_on_the_path(
    becoming: Callable[..., argparse.Namespace], monkeypatch: pytest.MonkeyPatch
) -> None:
    here = str(Path(__file__).parent.parent)
    monkeypatch.setattr(sys, "path", ["", here, *[entry for entry in sys.path if entry not in ("", here)]])
    becoming("process_queue", "--all")
    path = os.environ["PYTHONPATH"].split(os.pathsep)
    assert path[:2] == [str(Path.cwd()), here]
    assert not [entry for entry in path if entry.endswith(("site-packages", "lib-dynload", ".zip"))]


def test_what_workers_start_has_the_users_path(
    becoming: Callable[..., argparse.Namespace], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", "/srv/tools")
    for _ in range(2):  # "postroom run" starts it again
        becoming("process_queue", "--all")
        assert os.environ["PYTHONPATH"] != "/srv/tools"
    restore_python_path()
    assert os.environ["PYTHONPATH"] == "/srv/tools"
    assert PYTHONPATH_BEFORE not in os.environ
    assert PYTHONPATH_END not in os.environ


def test_purge_queue_prints_how_many_jobs_it_deleted(postroom: Room, capsys: pytest.CaptureFixture[str]) -> None:
    queue_json_publish("greetings", "a@x")
    call_command("purge_queue", "greetings", "--yes")
    assert capsys.readouterr().out == "1 job of greetings deleted\n"


def test_what_a_command_prints_goes_where_its_caller_wants(
    postroom: Room, capsys: pytest.CaptureFixture[str]
) -> None:
    out, err = io.StringIO(), io.StringIO()
    call_command("postroom", "publish", "greetings", '"a@x"', stdout=out)
    call_command("postroom", "peek", "greetings", "--json", stdout=out)
    call_command("purge_queue", "greetings", "--yes", stdout=out)
    with pytest.raises(SystemExit):
        call_command("postroom", "queues", "--nonsense", stderr=err)
    assert '"payload":"a@x"' in out.getvalue()
    assert out.getvalue().endswith("1 job of greetings deleted\n")
    assert "--nonsense" in err.getvalue()
    assert capsys.readouterr() == ("", "")


def test_the_broker_of_a_command_is_not_that_of_the_process(postroom: Room, tmp_path: Path) -> None:
    call_command("postroom", "publish", "greetings", '"a@x"', "--broker", f"sqlite:///{tmp_path}/other.db")
    assert settings().sources["broker"] != "flag"


def test_a_users_mistake_is_one_sentence(postroom: Room) -> None:
    with pytest.raises(CommandError, match="'greeting'"):
        call_command("purge_queue", "greeting", "--yes")
    with pytest.raises(CommandError, match="did you mean 'queues'"):
        call_command("postroom", "quues")


@pytest.mark.parametrize("words", ["postroom --help", "postroom -h", "postroom help", "help postroom"])
def test_the_help_lists_the_subcommands(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    ManagementUtility(["manage.py", *words.split()]).execute()
    text = capsys.readouterr().out
    assert text.startswith("usage: manage.py postroom SUBCOMMAND")
    assert "Inspect jobs:\n  queues " in text
    assert "--force-color" not in text


def test_the_postroom_command_runs_a_verb_and_reports_its_errors(
    postroom: Room, capsys: pytest.CaptureFixture[str]
) -> None:
    call_command("postroom", "publish", "greetings", '"a@x"')
    assert postroom.published("greetings") == ["a@x"]
    with pytest.raises(SystemExit) as ended:
        call_command("postroom", "publish", "greetings", "nonsense")
    assert ended.value.code == 1
    assert capsys.readouterr().err.startswith("postroom: ")
