"""The shared body of the test applications' workers. Each event's payload names the action to perform."""

import ctypes
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from postroom import Bury, Drop, Retry, TimeLimitReached, current_event, current_events
from postroom.base.signals import Outage

Act = dict[str, Any]


def folder() -> Path:
    """Returns the stage's temporary folder."""
    return Path(os.environ["STAGE_FOLDER"])


def note(what: str, **fields: Any) -> None:
    """Records an effect, which a test can read with ``Stage.effects``.

    The line is appended in a single write, so a kill cannot truncate it and other processes cannot interleave.
    """
    line = json.dumps({"what": what, "pid": os.getpid(), "at": time.monotonic(), **fields}) + "\n"
    fd = os.open(folder() / "effects", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    os.write(fd, line.encode())
    os.close(fd)


def act(event: Act) -> None:
    """Performs the action that ``event["do"]`` names, between the effects "begin" and "end"."""
    note("begin", n=event.get("n"), attempt=current_event().attempt, thread=threading.current_thread().name)
    ACTS[event.get("do", "ok")](event)
    note("end", n=event.get("n"))


def gate(event: Act) -> None:
    """Waits until the test calls ``Stage.open_gate``, which creates a file."""
    while not (folder() / event.get("gate", "gate")).exists():
        time.sleep(0.005)


def report(event: Act) -> None:
    """Reports progress 10,000 times in a tight loop, then reports 3 of 10 and waits at the gate."""
    first_event = current_events()[0]
    for number in range(10_000):
        first_event.progress(number, text="counting")
    first_event.progress(3, 10, event.get("text", "page 3").encode().decode("ascii", "surrogateescape"))
    gate(event)


def report_at_first(event: Act) -> None:
    if current_event().attempt == 1:
        current_event().progress(1, 2)
        time.sleep(1)  # until the report has arrived
        raise ValueError("not at first")
    gate(event)


def loop(event: Act) -> None:
    """Runs Python code for ever, with short sleeps that leave the CPU to other processes."""
    while True:
        time.sleep(0.001)


def hang_in_c(event: Act) -> None:
    """Deadlocks in C while holding the GIL, so that no exception or signal handler can interrupt it."""
    libc, lock = ctypes.PyDLL(None), ctypes.create_string_buffer(128)
    libc.pthread_mutex_init(lock, None)
    libc.pthread_mutex_lock(lock)
    libc.pthread_mutex_lock(lock)


def swallow(event: Act) -> None:
    while True:
        try:
            time.sleep(0.2)  # in a thread, an exception waits for its end
        except TimeLimitReached:
            note("swallowed", n=event.get("n"))


def fails(event: Act) -> None:
    raise ValueError(event.get("text", "it does not work"))


def fails_at_first(event: Act) -> None:
    if current_event().attempt == 1:
        raise ValueError("not at first")


def snooze(event: Act) -> None:
    marker_file = folder() / f"snoozed-{current_event().id}"
    if not marker_file.exists():
        marker_file.touch()
        raise Retry("not yet", after=0.05)


def snooze_for_long(event: Act) -> None:
    raise Retry("not yet", after=event.get("seconds", 300))


def fail_for_long(event: Act) -> None:
    raise Retry("not yet", after=300, max_attempts=3)


def meet_outage(event: Act) -> None:
    """Raises ``Outage`` while the file ``outage`` exists. The file contains the outage's start time."""
    marker_file = folder() / "outage"
    if marker_file.exists():
        lasted = time.time() - float(marker_file.read_text())
        raise Outage("Daily limit exceeded", after=5, lasted=lasted, hold=event.get("hold", False))


def bury(event: Act) -> None:
    raise Bury("nobody can mend this")


def drop(event: Act) -> None:
    raise Drop("not wanted any more")


class Silent(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


class Unspeakable(Bury):
    def __str__(self) -> str:
        raise RuntimeError("no text")


def silent(event: Act) -> None:
    raise Silent


def unspeakable(event: Act) -> None:
    raise Unspeakable("x")


class Delegating(Exception):
    """An exception on which a missing attribute raises RecursionError, because ``inner`` is never set."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)


def delegating(event: Act) -> None:
    raise Delegating("no inner")


def syntax(event: Act) -> None:
    raise SyntaxError("bytes", ("page.tmpl", 1, 1, b"{% if %}"))  # type: ignore[arg-type]


def recurse(event: Act) -> None:
    recurse(event)


def many_causes(event: Act) -> None:
    error: BaseException = ValueError("the first")
    for number in range(3000):
        outer_error = ValueError(f"number {number}")
        outer_error.__cause__ = error
        error = outer_error
    raise error


def fork(event: Act) -> None:
    child = os.fork()
    if child == 0:
        os._exit(3)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 3
    thread = threading.Thread(target=time.sleep, args=(0.01,))
    thread.start()
    thread.join()


def fork_and_go_on(event: Act) -> None:
    """Forks a child that performs ``event["child"]``, and records its exit status in the effect "forked"."""
    child = os.fork()
    if child == 0:
        ACTS[event["child"]](event)
        return
    _, status = os.waitpid(child, 0)
    note("forked", n=event.get("n"), status=os.waitstatus_to_exitcode(status))


def noise(event: Act) -> None:
    print("noise" * 5000)
    print("noise" * 5000, file=sys.stderr)
    os.write(1, b"\xff\xfe\x00raw")


def grandchild(event: Act) -> None:
    """Starts a process that outlives it, then never returns."""
    child = subprocess.Popen(["sleep", "60"])
    note("grandchild", child=child.pid)
    swallow(event)


def leave_a_process(event: Act) -> None:
    note("grandchild", child=subprocess.Popen(["sleep", "60"]).pid)


def alarm(event: Act) -> None:
    """Schedules a signal whose handler raises after the event has ended, like a timeout that was never cancelled."""
    signal.signal(signal.SIGUSR2, lambda *_: fails({}))
    threading.Timer(0.2, os.kill, (os.getpid(), signal.SIGUSR2)).start()


def kill_all(event: Act) -> None:
    os.killpg(os.getpgid(os.getppid()), signal.SIGKILL)
    time.sleep(60)


def cancel_all(event: Act) -> None:
    import asyncio  # only async workers need it

    for task in asyncio.all_tasks():
        task.cancel()


def stop_the_loop(event: Act) -> None:
    import asyncio

    asyncio.get_running_loop().stop()


def note_event_details(event: Act) -> None:
    running_event = current_event()
    note(
        "event",
        id=running_event.id,
        queue=running_event.queue,
        attempt=running_event.attempt,
        headers=running_event.headers,
        age=running_event.age,
        first_failed=running_event.first_failed,
    )
    if running_event.attempt == 1:
        raise ValueError("once")


ACTS: dict[str, Callable[[Act], object]] = {
    "ok": lambda event: None,
    "wait": lambda event: time.sleep(event["seconds"]),
    "gate": gate,
    "mark first done": lambda event: current_events()[0].done(),
    "report": report,
    "report at first": report_at_first,
    "sleep": lambda event: time.sleep(60),
    "loop": loop,
    "swallow": swallow,
    "in C": hang_in_c,
    "fail": fails,
    "fail at first": fails_at_first,
    "fail for long": fail_for_long,
    "snooze": snooze,
    "snooze for long": snooze_for_long,
    "outage": meet_outage,
    "bury": bury,
    "drop": drop,
    "silent": silent,
    "unspeakable": unspeakable,
    "delegating": delegating,
    "syntax": syntax,
    "surrogate": lambda event: fails({"text": "caf\udce9"}),
    "huge": lambda event: fails({"text": "x" * 5_000_000}),
    "many causes": many_causes,
    "recurse": recurse,
    "memory": lambda event: [0] * (1 << 60),
    "sys.exit": lambda event: sys.exit(4),
    "os._exit": lambda event: os._exit(4),
    "segfault": lambda event: ctypes.string_at(0),
    "kill": lambda event: os.kill(os.getpid(), signal.SIGKILL),
    "kill later": lambda event: (time.sleep(3), os.kill(os.getpid(), signal.SIGKILL)),
    "kill all": kill_all,
    "fork": fork,
    "fork and go on": fork_and_go_on,
    "cancel all": cancel_all,
    "stop the loop": stop_the_loop,
    "noise": noise,
    "grandchild": grandchild,
    "leave a process": leave_a_process,
    "alarm": alarm,
    "event": note_event_details,
}
