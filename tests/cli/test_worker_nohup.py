"""What SIGHUP does to commands that were started with that signal ignored."""

import os
import pty
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.slow

IGNORING_SIGHUP = ("sh", "-c", 'trap "" HUP; exec "$@"', "sh")  # Unlike GNU's nohup, this leaves stdin alone.


@pytest.fixture
def start(local):
    """Returns a function that starts a command, and returns its process and a function that waits for a text."""
    log = local.folder / "log"

    def wait_for(text):
        eventually(lambda: text in log.read_text(), log.read_text)

    def start(*words, stdin=subprocess.DEVNULL):
        with log.open("w") as output:
            process = subprocess.Popen(
                [*IGNORING_SIGHUP, sys.executable, "-m", "postroom", *words],
                cwd=local.folder,
                env=local.environment,
                stdin=stdin,
                stdout=output,
                stderr=output,
            )
        cleanup.callback(process.wait, TIMEOUT)
        cleanup.callback(process.terminate)
        return process, wait_for

    with ExitStack() as cleanup:
        yield start


@pytest.mark.parametrize("command", ["worker", "process_queue --all", "run"])
def test_a_worker_reloads(start, command):
    process, wait_for = start(*command.split())
    wait_for("consuming")
    process.send_signal(signal.SIGHUP)
    wait_for("loading the new code")
    wait_for("loaded the new code")
    assert process.poll() is None


def test_run_names_the_programs_that_keep_their_code(local, start):
    settings = "from postroom import configure\nconfigure(programs={'web': ['sleep', '600']})"
    (local.folder / "shop" / "__init__.py").write_text(settings)
    process, wait_for = start("run")
    wait_for("consuming")
    process.send_signal(signal.SIGHUP)
    wait_for("web     | keeps its code after SIGHUP")


def test_a_worker_in_a_terminal_says_that_it_ignores_the_signal(local, start):
    keyboard, terminal = pty.openpty()
    with os.fdopen(keyboard), os.fdopen(terminal):
        process, wait_for = start("worker", "--each", stdin=terminal)
        wait_for("SIGHUP is ignored")
        wait_for("consuming")
        process.send_signal(signal.SIGHUP)
        local.ok("publish", local.invites, '{"email": "ada@example.com", "team": 1}')
        wait_for("succeeded")
    assert "loading the new code" not in (local.folder / "log").read_text()


def test_a_server_says_that_it_ignores_the_signal(local, start):
    (local.folder / "shop" / "__init__.py").write_text(
        "from postroom import configure\nconfigure(live_secret='s' * 50)"
    )
    _, wait_for = start("live", "--listen", str(free_ports(1)[0]))
    wait_for("SIGHUP is ignored")
