"""Adds, changes, rolls back and removes every option, first by reloads and then by restarts.

The application has a job for each option, so one deploy changes them all. Held if each call runs once and on the
current code, order and limits hold, and ``check problems`` explains each call that must wait and a failed reload.
"""

import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable
from typing import Any

import msgspec

from soaks.deploy_options.checker import MEASURED, broken_promises, expected_problem
from soaks.deploy_options.plan import (
    BURIAL_REASON,
    IMPORT_ERROR,
    STAGES,
    WORKERS,
    Attempt,
    Call,
    Kind,
    jobs_of,
    stage_of,
)
from testbed.option_examples import KEY, OTHER_KEY
from testbed.result import Result, progress
from testbed.scene import ROOT, Scene, until
from testbed.waiting import CHILD_ENVIRONMENT, TIMEOUT

ENVIRONMENT = {"DJANGO_SETTINGS_MODULE": "soaks.deploy_options.settings", **CHILD_ENVIRONMENT}
BURST = 6  # calls of a publisher to a job with an order or a limit


class Stuck(Exception):
    """A fault after which further deploys would show nothing."""


def deploy_options(here: Scene, result: Result, *, short: bool) -> None:
    """The short form only reloads."""
    site = Site(here)
    methods = ("reload",) if short else ("reload", "restart")
    try:
        site.start()
        for method in methods:
            for _ in STAGES:
                site.deploy(method)
        site.reload_broken_release()
    except Stuck as error:
        site.report(str(error))
    if site.faults:
        kept = tempfile.mkdtemp(prefix="postroom-deploy-")
        shutil.copytree(here.folder, kept, ignore=shutil.ignore_patterns("*-sockets"), dirs_exist_ok=True)
        progress(f"the logs are in {kept}")
    result.note(jobs=len(site.jobs), deploys=site.release, calls=len(site.calls), first_faults=site.faults[:5])
    result.at_most("faults_of_options", len(site.faults), 0)


class Site:
    """Two workers, and the publishers of the current and the previous release."""

    def __init__(self, here: Scene) -> None:
        self._here = here
        self._is_rabbitmq = here.url.startswith("amqp")
        self._workers: dict[str, subprocess.Popen[bytes]] = {}  # by the name of their log
        self._publishers: dict[int, subprocess.Popen[str]] = {}
        self._releases = [jobs_of(0, is_rabbitmq=self._is_rabbitmq)]
        self._with_options = jobs_of(STAGES.index("added"), is_rabbitmq=self._is_rabbitmq)
        self._measured = [job for job, options in self._with_options.items() if MEASURED & set(options)]
        self.calls: list[Call] = []
        self.faults: list[str] = []

    @property
    def release(self) -> int:
        return len(self._releases) - 1

    @property
    def jobs(self) -> dict[str, dict[str, Any]]:
        return self._releases[-1]

    def start(self) -> None:
        self._install_release()
        for database in ("default", "other"):
            self._manage("migrate", f"--database={database}").check_returncode()
        self._start_workers()

    def deploy(self, method: str) -> None:
        previous = self.release
        self._leave_calls_in_every_state()
        self._releases.append(jobs_of(previous + 1, is_rabbitmq=self._is_rabbitmq))
        progress(f"release {self.release}: each option is {stage_of(self.release)} by a {method}")
        self._install_release()
        if method == "reload":
            self._reload_in_turn()
        else:
            self._restart()
        deployed = time.monotonic()
        self._finish_long_calls()
        self._manage("postroom", "dead", "requeue", f"--error={BURIAL_REASON}").check_returncode()
        self._wait_for_calls()
        self._probe()
        self._check_attempts(deployed)
        self._check_waiting_calls()
        self._publishers.pop(previous).communicate(timeout=TIMEOUT)

    def reload_broken_release(self) -> None:
        log = next(iter(self._workers))
        broken = self._here.folder / "broken"
        broken.touch()
        self._reload(log)
        broken.unlink()
        if not until(lambda: IMPORT_ERROR in self._problems(), TIMEOUT, 2):
            raise Stuck(f"no problem says why a worker has kept its old code:\n{self._problems()}")
        self._reload(log)
        if not until(lambda: IMPORT_ERROR not in self._problems(), TIMEOUT, 2):
            raise Stuck("a failed reload is still a problem after a successful one")

    def report(self, fault: str) -> None:
        self.faults.append(f"release {self.release} ({stage_of(self.release)}): {fault}")
        progress(self.faults[-1])

    def _install_release(self) -> None:
        (self._here.folder / "next-release").write_text(str(self.release))
        (self._here.folder / "next-release").replace(self._here.folder / "release")
        self._publishers[self.release] = self._here.talk_to("-m", "soaks.deploy_options.publisher", **ENVIRONMENT)

    def _start_workers(self) -> None:
        logs = [f"release{self.release}-worker{number}" for number in range(WORKERS)]
        self._workers = {
            log: self._here.start("-m", "django", "postroom", "worker", log=log, **ENVIRONMENT) for log in logs
        }
        if not until(lambda: all(": consuming " in self._read(log) for log in logs), TIMEOUT, 0.2):
            raise Stuck("a worker does not start")

    def _leave_calls_in_every_state(self) -> None:
        failing = self._enqueue(self.release, Kind.DEAD, self.jobs)
        failing += self._enqueue(self.release, Kind.RETRYING, self.jobs)

        def untried() -> list[Call]:
            tried = {attempt.number for attempt in self._attempts()}
            return [call for call in failing if call.number not in tried]

        if not until(lambda: not untried(), TIMEOUT, 0.2):
            raise Stuck(f"these calls do not start: {_describe(untried())}")
        # A long call with once would lock the database, and order_by refuses delays.
        without_once = [job for job in self.jobs if "once" not in self._with_options[job]]
        self._enqueue(self.release, Kind.LONG, without_once + self._measured * (BURST - 1))
        self._enqueue(self.release, Kind.DELAYED, [job for job in self.jobs if "order_by" not in self.jobs[job]])

    def _reload_in_turn(self) -> None:
        for number, log in enumerate(self._workers):
            if number:
                self._enqueue_from_both_releases()
            if not self._reload(log):
                reason = self._read(log).rpartition("the new code cannot start")[2][:400]
                raise Stuck(f"the new code cannot start{reason}")

    def _reload(self, log: str) -> bool:
        """Returns whether the worker has taken the new code."""
        outcome = re.compile("loaded the new code|the new code cannot start")
        offset = len(self._read(log))
        self._workers[log].send_signal(signal.SIGHUP)
        if not until(lambda: bool(outcome.search(self._read(log), offset)), TIMEOUT, 0.2):
            raise Stuck("a worker does not finish its reload")
        return "loaded the new code" in self._read(log)[offset:]

    def _restart(self) -> None:
        for worker in self._workers.values():
            worker.terminate()
        self._finish_long_calls()
        for worker in self._workers.values():
            if worker.wait(TIMEOUT):
                self.report(f"a worker has stopped with the status {worker.returncode}")
        self._enqueue_from_both_releases()
        self._start_workers()

    def _finish_long_calls(self) -> None:
        (self._here.folder / f"finish-{self.release - 1}").touch()

    def _enqueue_from_both_releases(self) -> None:
        for release in self._publishers:
            self._enqueue(release, Kind.READY, self.jobs)

    def _probe(self) -> None:
        bursts = []
        for job in self._measured:
            enqueued = time.monotonic()
            old_calls = self._enqueue(self.release - 1, Kind.PROBE, [job] * BURST)
            calls = self._enqueue(self.release, Kind.PROBE, [job] * BURST)
            # On RabbitMQ only the publisher gives a call its key, as docs/how-to/limits.md says.
            if not (self._is_rabbitmq and _key_of(self.jobs[job])):
                calls += old_calls
            bursts.append((job, {call.number for call in calls}, enqueued))
        self._enqueue_from_both_releases()
        self._wait_for_calls()
        attempts = self._attempts()
        for job, numbers, enqueued in bursts:
            burst = [attempt for attempt in attempts if attempt.number in numbers]
            for fault in broken_promises(self.jobs[job], burst, enqueued):
                self.report(f"{job}: {fault}")

    def _enqueue(self, release: int, kind: Kind, jobs: Iterable[str]) -> list[Call]:
        """Enqueues one call for each name. Calls of one kind share the current key of their job's order or limit.
        All other keys differ, so no call replaces another, and a worker that uses an earlier key is found out."""
        calls = []
        for number, job in enumerate(jobs, start=len(self.calls)):
            keys = dict.fromkeys((KEY, OTHER_KEY), str(number))
            if key := _key_of(self.jobs[job]):
                keys[key] = kind.value
            calls.append(Call(number, job, kind, release, **keys))
        self.calls += calls
        publisher = self._publishers[release]
        print(msgspec.json.encode(calls).decode(), file=publisher.stdin, flush=True)
        if not publisher.stdout.readline():
            raise Stuck(f"the publisher of release {release} has failed")
        return calls

    def _wait_for_calls(self) -> None:
        def runnable() -> list[Call]:
            return [call for call in self._unfinished() if self._expected_problem(call) is None]

        if not until(lambda: not runnable(), TIMEOUT, 0.3):
            raise Stuck(f"these calls do not run: {_describe(runnable())}\n{self._problems()}")

    def _check_attempts(self, deployed: float) -> None:
        attempts = self._attempts()
        stale = [each.number for each in attempts if each.began > deployed and each.release != self.release]
        if stale:
            self.report(f"these calls started on old code: {_describe(self.calls[number] for number in stale)}")
        successes = Counter(attempt.number for attempt in attempts if attempt.succeeded)
        repeated = [call for call in self.calls if successes[call.number] > 1]
        if repeated:
            raise Stuck(f"these calls ran twice: {_describe(repeated)}")

    def _check_waiting_calls(self) -> None:
        def unexplained() -> list[Call]:
            problems = self._problems()
            return [call for call in self._unfinished() if not re.search(self._expected_problem(call), problems)]

        if not until(lambda: not unexplained(), TIMEOUT, 2):
            self.report(f"no problem says why these calls wait: {_describe(unexplained())}\n{self._problems()}")

    def _expected_problem(self, call: Call) -> str | None:
        return expected_problem(call.job, self._releases[call.release][call.job], self.jobs[call.job])

    def _unfinished(self) -> list[Call]:
        finished = {attempt.number for attempt in self._attempts() if attempt.succeeded}
        return [call for call in self.calls if call.number not in finished]

    def _attempts(self) -> list[Attempt]:
        return [msgspec.json.decode(line, type=Attempt) for line in self._here.effects("attempts")]

    def _problems(self) -> str:
        """Returns the output of ``check problems`` if it fails."""
        check = self._manage("postroom", "check", "problems")
        return check.stdout if check.returncode else ""

    def _read(self, log: str) -> str:
        (file,) = self._here.folder.glob(f"stderr-*-{log}")
        return file.read_text(errors="replace")

    def _manage(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "django", *words]
        environment = self._here.environment(**ENVIRONMENT)
        return subprocess.run(
            command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True, timeout=2 * TIMEOUT, check=False
        )


def _key_of(options: dict[str, Any]) -> str | None:
    return options.get("order_by") or options.get("limit_by")


def _describe(calls: Iterable[Call]) -> str:
    counts = Counter(f"{call.job} ({call.kind}, from release {call.release})" for call in calls)
    return ", ".join(f"{count} of {description}" for description, count in counts.items())
