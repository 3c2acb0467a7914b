"""The web process of the bench ``growth``. It uses only the public interface, so that it also runs on old releases.

It reads lines of JSON with the name of a method of ``Client`` and its arguments, and answers each with one line.
"""

import json
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from functools import cached_property
from typing import Any
from wsgiref.util import setup_testing_defaults

from benchmarks.apps.growth import marks, stock, times

MONTH = 30 * 86400


class Client:
    def __init__(self) -> None:
        self._ids: dict[str, str] = {}
        self._waiting: list[str] = []
        self._is_paused = False

    def repeat(self, operation: str, most: int, seconds: float) -> int:
        """Calls an operation ``most`` times, or until the time is over. Returns the number of calls."""
        deadline = time.monotonic() + seconds
        calls = 0
        while calls < most and time.monotonic() < deadline:
            getattr(self, operation)()
            calls += 1
        return calls

    # The operations. Each raises an exception if its answer is wrong.

    def job(self) -> None:
        times()[0] = 0
        (marks[0] if self._is_paused else stock).enqueue(0)
        _wait(lambda: times()[0], 0.001)

    def enqueue(self) -> None:
        self._waiting.append(stock.enqueue(0))

    def status_waiting(self) -> None:
        _expect(stock.status(self._waiting[-1]).state, "ready")

    def status_delayed(self) -> None:
        _expect(stock.status(self._ids["delayed"]).state, "delayed")

    def status_running(self) -> None:
        _expect(stock.status(self._ids["running"]).state, "running")

    def status_kept(self) -> None:
        _expect(stock.status(self._ids["kept"]).outcome, "succeeded")

    def status_ended(self) -> None:
        _expect(marks[0].status(self._ids["ended"]).outcome, "succeeded")

    def result(self) -> None:
        _expect(stock.result(self._ids["kept"]), 0)

    def cancel(self) -> None:
        _expect(stock.cancel(self._waiting.pop()), True)

    def check(self) -> None:
        done = _command("check")
        if "'problems'=" not in done.stdout:
            raise RuntimeError(done.stdout + done.stderr)

    def overview(self) -> None:
        """Loads the page, and waits for the threads that go on reading the broker for it."""
        is_first = "_dashboard" not in vars(self)  # the first page also starts the threads that stay
        threads = set(threading.enumerate())
        environ: dict[str, Any] = {}
        setup_testing_defaults(environ)
        page = b"".join(self._dashboard(environ, lambda status, headers: _expect(status, "200 OK")))
        _expect(b"stock" in page, True)
        if not is_first:
            for thread in set(threading.enumerate()) - threads:
                thread.join()

    @cached_property
    def _dashboard(self) -> Any:
        from postroom.mount import mount_dashboard

        return mount_dashboard(lambda *_: [], "/", user=lambda _: {"name": "root", "is_superuser": True})

    # What the operations need.

    def add_ready(self) -> None:
        self.enqueue()

    def have_waiting(self, count: int) -> None:
        while len(self._waiting) < count:
            self.enqueue()

    def add_delayed(self) -> None:
        self._ids["delayed"] = stock.with_options(delay=MONTH).enqueue(0)

    def add_dead(self) -> None:
        job_id = stock.enqueue(0, fail=True)
        _wait(lambda: stock.status(job_id).state == "dead")

    def add_kept(self) -> None:
        self._ids["kept"] = stock.enqueue(0)
        _wait(lambda: stock.status(self._ids["kept"]).outcome)

    def add_history(self, count: int) -> None:
        for job_id in marks[0].enqueue_many([(0,)] * count):
            self._ids["ended"] = job_id
            _wait(lambda: marks[0].status(self._ids["ended"]).outcome)

    def pause(self) -> None:
        """Starts a job that runs for an hour, and pauses its queue, so that further jobs wait there."""
        if self._is_paused:
            return
        self._ids["running"] = stock.enqueue(0, seconds=3500)
        _wait(lambda: stock.status(self._ids["running"]).state == "running")
        _command("pause", "stock").check_returncode()
        self._is_paused = True

    # Rates.

    def enqueue_backlog(self, singly: int, total: int) -> dict[str, float]:
        """Spreads a backlog over all jobs. Returns the rates of ``singly`` single calls, and of the rest in bulk."""
        for number in range(total):
            times()[number] = 0
        marks[0].enqueue(0)  # connects
        began = time.monotonic()
        for number in range(1, singly + 1):
            marks[0].enqueue(number)
        between = time.monotonic()
        for first, mark in enumerate(marks, singly + 1):
            mark.enqueue_many([(number,) for number in range(first, total, len(marks))])
        ended = time.monotonic()
        return {"enqueue": singly / (between - began), "enqueue_many": (total - singly - 1) / (ended - between)}

    def drain_rate(self, total: int) -> float:
        """Waits until the backlog has run. Returns the rate from its first job to its last."""
        ran = times()[:total]
        _wait(lambda: all(ran), 0.1)
        return total / (max(ran) - min(ran))


def _command(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-m", "postroom", *arguments], capture_output=True, text=True, check=False)


def _wait(condition: Callable[[], object], pause: float = 0.05) -> None:
    while not condition():
        time.sleep(pause)


def _expect(found: object, expected: object) -> None:
    if found != expected:
        raise RuntimeError(f"the answer is {found!r} instead of {expected!r}")


def _time_out(*_: object) -> None:
    raise TimeoutError("the time limit is over")


def main() -> None:
    client = Client()
    signal.signal(signal.SIGALRM, _time_out)
    for line in sys.stdin:
        limit, method, *arguments = json.loads(line)
        signal.setitimer(signal.ITIMER_REAL, limit, 1)
        try:
            answer = {"value": getattr(client, method)(*arguments)}
        except Exception as error:  # noqa: BLE001 - the bench reports it
            answer = {"error": f"{type(error).__name__}: {error}"}
        signal.setitimer(signal.ITIMER_REAL, 0)
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main()
