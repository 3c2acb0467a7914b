"""Commands import only the modules that they need, so that they start quickly."""

import subprocess
import sys

import pytest

from postroom.cli.main import main, verb_module
from postroom.cli.verbs import VERBS

HEAVY = {"asyncio", "pika", "sqlite3", "logging", "django"}


def test_help_imports_nothing_heavy() -> None:
    commands = [["--help"], ["--version"], *([verb, "--help"] for verb in ("process_queue", "queues", "publish"))]
    code = (
        f"import sys; from postroom.cli.main import main; [main(words) for words in {commands}]; print(*sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True)
    assert not HEAVY.intersection(done.stdout.split())


def test_help_is_for_terminals(capsys: pytest.CaptureFixture[str]) -> None:
    for name in VERBS:
        assert main([name, "--help"]) == 0
        assert "`" not in capsys.readouterr().out, name


def test_help_names_every_verb() -> None:
    shown = subprocess.run([sys.executable, "-m", "postroom", "--help"], check=True, capture_output=True, text=True)
    for name in VERBS:
        assert f"\n  {name} " in shown.stdout
        assert (verb_module(name).__doc__ or "").strip()


def test_help_shows_the_verbs_in_groups(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    groups = {text.splitlines()[0]: text for text in capsys.readouterr().out.split("\n\n")}
    assert "\n  worker " in groups["Start processes:"]
    assert "\n  job " in groups["Inspect jobs:"]
    assert "\n  cancel " in groups["Change jobs:"]
    assert "\n  doctor " in groups["Set up and monitor:"]


def test_help_explains_a_state(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["help", "stuck"]) == 0
    explained = capsys.readouterr().out
    assert "no worker has finished one for 3 minutes" in explained
    assert "](" not in explained
    assert main(["help", "[stuck]"]) == 0  # as it stands in an alert
    assert capsys.readouterr().out == explained
    assert main(["help", "stuk"]) == 2
    assert "did you mean 'stuck'" in capsys.readouterr().err


@pytest.mark.parametrize("words", [["nonesuch"], ["--dead=-1"], ["--cron=-", "--cron-read=-"], ["queues", "\udcff"]])
def test_wrong_usage_of_a_check_is_unknown_to_nagios(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["check", *words]) == 3
    assert capsys.readouterr().err


def test_ctrl_c_during_the_import_of_a_subcommand_prints_nothing() -> None:
    code = """
import signal, sys
from postroom.cli.main import main

def interrupt(event, arguments):
    if event == "import" and arguments[0] == "postroom.cli.input":
        signal.raise_signal(signal.SIGINT)

sys.addaudithook(interrupt)
sys.exit(main(["queues", "--help"]))
"""
    done = subprocess.run([sys.executable, "-c", code], check=False, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (130, "")
