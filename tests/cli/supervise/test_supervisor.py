"""``postroom run`` keeps its programs running, and leaves no process behind when it stops."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from testbed.waiting import TIMEOUT, eventually
from tests.cli.supervise.supervised_processes import SETTINGS, SupervisorProcess, descendants, wait_for_exit
from tests.core.consumer.stage import children
from tests.project import Project

# Says who it is and whom it started, in the same process group, and waits.
PARENT = (
    "import os, subprocess\nchild = subprocess.Popen(['sleep', '600'])\nprint('family', os.getpid(), child.pid)\n"
    "child.wait()"
)


@pytest.fixture
def run(local: Project) -> Iterator[Callable[..., SupervisorProcess]]:
    started: list[SupervisorProcess] = []

    def start(*flags: str, **programs: list[str]) -> SupervisorProcess:
        started.append(SupervisorProcess(local, *flags, **programs))
        return started[-1]

    yield start
    for each in started:
        if each.process.poll() is None:
            each.process.kill()
            each.process.wait()


@pytest.mark.medium
def test_programs_go_on_when_nobody_reads_the_output(local: Project) -> None:
    programs = {"talk": [sys.executable, "-c", "for _ in range(2000): print('x' * 1000)\nopen('done', 'w')"]}
    (local.folder / "shop" / "__init__.py").write_text(SETTINGS.format(programs=programs, folder=str(local.folder)))
    command = [sys.executable, "-m", "postroom", "run"]
    with subprocess.Popen(command, cwd=local.folder, env=local.environment, stdout=subprocess.PIPE) as process:
        process.stdout.close()
        try:
            eventually((local.folder / "done").exists)
        finally:
            process.terminate()


@pytest.mark.slow
def test_workers_and_programs_run_together_and_end_together(
    local: Project, run: Callable[..., SupervisorProcess]
) -> None:
    running = run("--grace", "1", web=["python", "-c", PARENT])
    family = [int(pid) for pid in running.until(r"^web     \| family (\d+) (\d+)$").groups()]
    running.until(rf"^workers \| .* consuming {local.invites}$")
    local.ok("publish", local.invites, '{"email": "ada@example.com", "team": 1}')
    running.until(rf"^workers \| {local.invites} \S+ succeeded in .* ms$")
    everybody = [*family, *descendants(running.process.pid)]
    assert len(everybody) >= 6  # the program and its child, the consumer and its executor, two guards
    assert running.end() == 0
    assert wait_for_exit(everybody)


SLOW_WORKER = """
import pathlib, time
from postroom import assign_queue
from .queues import Invite, invites

@assign_queue(invites)
def send(event: Invite) -> None:
    print("sending")
    time.sleep(1)
    pathlib.Path("sent").touch()
"""

# Ignores SIGTERM, and says whether the job had ended by then.
STUBBORN = """
import os, signal, time
signal.signal(signal.SIGTERM, lambda *_: print("sent before SIGTERM:", os.path.exists("sent")))
print("listening")
time.sleep(600)
"""


@pytest.mark.slow
def test_programs_are_stopped_after_the_running_jobs_and_killed_if_they_stay(
    local: Project, run: Callable[..., SupervisorProcess]
) -> None:
    (local.folder / "shop" / "workers.py").write_text(SLOW_WORKER)
    running = run("--grace", "4", mails=["python", "-c", STUBBORN])
    running.until("listening")
    local.ok("publish", local.invites, '{"email": "ada@example.com", "team": 1}')
    running.until("sending")
    assert running.end() == 0
    assert running.printed().count("sent before SIGTERM") == 1
    assert "sent before SIGTERM: True" in running.printed()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_killed_it_leaves_no_orphan(local: Project, run: Callable[..., SupervisorProcess]) -> None:
    running = run("--grace", "1", web=["python", "-c", PARENT])
    running.until(r"family")
    running.until(r"consuming")
    everybody = descendants(running.process.pid)
    running.process.kill()
    running.process.wait()
    assert wait_for_exit(everybody)


@pytest.mark.slow
def test_a_program_that_exits_is_restarted_and_a_crash_loop_is_reported(
    run: Callable[..., SupervisorProcess],
) -> None:
    running = run(bad=["python", "-c", "print('out of cheese'); raise SystemExit(3)"])
    running.until(r"^bad     \| ended with status 3 after \d+ \w+\. It is started again in \d+ \w+$")
    match = running.until(r"^bad     \| It has ended within 10 seconds in 5 attempts in a row\. (.*)$")
    assert "Its command is" in match[1]
    assert running.printed().count("out of cheese") >= 5
    assert running.end() == 0


@pytest.mark.medium
@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere all signals have names")
def test_the_supervisor_survives_a_program_killed_by_a_nameless_signal(run: Callable[..., SupervisorProcess]) -> None:
    running = run(odd=["sh", "-c", "kill -40 $$"])
    running.until(r"^odd     \| was killed by 40 after")
    assert running.end() == 0


@pytest.mark.medium
def test_a_program_that_does_not_exist_is_reported(run: Callable[..., SupervisorProcess]) -> None:
    running = run(web=["no-such-program"])
    running.until(r"^web     \| cannot be started \(.*no-such-program.*\)")
    assert running.end() == 0


@pytest.mark.slow
def test_a_killed_consumer_is_started_again(local: Project, run: Callable[..., SupervisorProcess]) -> None:
    running = run()
    running.until(r"consuming")
    (consumer,) = [pid for pid in descendants(running.process.pid) if b"\0worker\0" in _command_line(pid)]
    os.kill(consumer, signal.SIGKILL)
    running.until(r"was killed by SIGKILL")
    local.ok("publish", local.invites, '{"email": "ada@example.com", "team": 1}')
    running.until(rf"{local.invites} \S+ succeeded")
    assert running.end() == 0


def _command_line(pid: int) -> bytes:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return b""


@pytest.mark.slow
def test_json_lines_are_objects(local: Project, run: Callable[..., SupervisorProcess]) -> None:
    running = run("--json", web=["python", "-c", "import time; print('hello'); time.sleep(600)"])
    running.until("consuming")
    running.until("hello")
    local.ok("publish", local.invites, '{"email": "ada@example.com", "team": 13}')
    running.until("no team")
    assert running.end() == 0
    lines = [json.loads(line) for line in running.printed().splitlines()]
    assert {line["program"] for line in lines} == {"web", "workers"}
    assert all("time" in line and "message" in line for line in lines)
    assert any(line.get("level") == "error" and "no team" in line["message"] for line in lines)


def test_an_application_that_cannot_be_imported_is_one_line(local: Project) -> None:
    (local.folder / "shop" / "workers.py").write_text("import no_such_thing\n")
    result = local.command("run")
    assert result.status == 1
    assert result.err.count("\n") == 1
    assert "no_such_thing" in result.err


@pytest.mark.medium
def test_programs_that_cannot_be_meant_are_refused(local: Project) -> None:
    for programs in ("{'relay': 'x'}", "{'web': ''}", "'web'", "{'two words': 'x'}"):
        settings = f"import postroom\npostroom.configure(programs={programs})\n"
        (local.folder / "shop" / "__init__.py").write_text(settings)
        result = local.command("run")
        assert result.status == 1
        assert "programs from configure()" in result.err


@pytest.mark.medium
@pytest.mark.parametrize("send", [os.kill, os.killpg])
def test_ctrl_c_during_the_import_of_the_application_prints_no_traceback(
    local: Project, run: Callable[..., SupervisorProcess], send: Callable[[int, int], None]
) -> None:
    (local.folder / "slow.py").write_text(
        "import os, time\nparent = os.getppid()\nprint('importing in', os.getpid(), flush=True)\n"
        "while os.getppid() == parent:\n    time.sleep(0.01)\n"
    )
    running = run("--app", "slow")
    importer = int(running.until(r"importing in (\d+)\n")[1])
    send(running.process.pid, signal.SIGINT)
    running.process.wait(TIMEOUT)
    assert wait_for_exit([importer])
    assert "Traceback" not in running.printed()


@pytest.mark.slow
def test_a_program_is_restarted_although_its_child_holds_its_output(run: Callable[..., SupervisorProcess]) -> None:
    running = run("--grace", "1", web=["sh", "-c", "sleep 600 & echo child $!; sleep 0.3; exit 3"])
    child = int(running.until(r"child (\d+)$")[1])
    running.until(r"(?s)ended with status 3 .* child \d+$")
    assert wait_for_exit([child])
    assert running.end() == 0


@pytest.mark.medium
def test_as_the_first_process_of_a_container_it_reaps_orphans(
    run: Callable[..., SupervisorProcess], monkeypatch: pytest.MonkeyPatch
) -> None:
    launcher = ("unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child")
    if shutil.which("unshare") is None or subprocess.call([*launcher, "true"]):
        pytest.skip("this user cannot create a namespace for processes")
    monkeypatch.setattr(SupervisorProcess, "launcher", launcher)
    # A signal can be sent to a zombie, so the loop ends only when the orphan is reaped.
    script = "orphan=$(sleep 0.1 >/dev/null & echo $!); while kill -0 $orphan; do sleep 0.1; done; exit 3"
    running = run(web=["sh", "-c", script])
    running.until(r"^web     \| ended with status 3 ")


@pytest.mark.slow
@pytest.mark.parametrize("flags", [[], ["--max-concurrency=256"]])
def test_it_starts_the_worker(local: Project, run: Callable[..., SupervisorProcess], flags: list[str]) -> None:
    running = run(*flags)
    running.until("consuming")
    commands = [Path(f"/proc/{pid}/cmdline").read_text().split("\0") for pid in children(running.process.pid)]
    assert any({"worker", *flags} <= set(command) for command in commands)
    assert running.end() == 0
