"""The row ``routine`` of the bench ``growth``: a healthy installation on RabbitMQ, beside release 0.6.0.

It has 100 plain jobs, 30 schedules, 5 jobs with keys and 5 on a shared queue. Each version gets a new node.

- ``schedules``: the seconds from a due time until the last of the schedules has started.
- ``keyed``: the seconds from the launch of a restarted worker until the first waiting job with a key has started.
- ``error_lines``: what five minutes with the checks of ``postroom deploy cron`` and an open dashboard add to
  RabbitMQ's log. They begin after the first checks and the first page. The release is not measured.
"""

import re
import subprocess
import sys
import time
from pathlib import Path
from statistics import median

from benchmarks.speed.bench import Figures, rounded
from benchmarks.speed.standalone import copy_application
from testbed.result import Result, progress
from testbed.scene import PRODUCT, ROOT, Scene, scene
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT, eventually

RELEASE = "16a93ed2"
APP = "routine"
QUIET_MINUTES = 5


def measure(result: Result, release: Path, *, short: bool) -> None:
    with scene("rabbitmq") as here:
        before = Routine(here, release, short=short).delays()
    with scene("rabbitmq") as here:
        routine = Routine(here, PRODUCT, short=short)
        after = routine.delays()
        errors = routine.steady_errors(minutes=1 if short else QUIET_MINUTES)
    result.note(routine={"this": after, "release": before, "first_errors": errors[:10]})
    for figure in ("schedules", "keyed"):
        result.aim_at_most(f"routine/{figure}_to_release", after[figure] / before[figure], 0.25)
    result.at_most("routine/error_lines", len(errors), 0)


class Routine:
    """Runs the application with the Postroom in the folder ``product``. The short form has a fifth of the jobs."""

    def __init__(self, here: Scene, product: Path, *, short: bool) -> None:
        jobs = 20 if short else 100
        copy_application(here, APP)
        self._here = here
        self._schedules = jobs * 3 // 10
        self._keyed = jobs // 20
        self._period = 3 if short else 10
        self._rounds = 1 if short else 3
        self._environment = {
            "ROUTINE_JOBS": str(jobs),
            "ROUTINE_PERIOD": str(self._period),
            "POSTROOM_APP": APP,
            "POSTROOM_PUBLISH_TIMEOUT": "120",
            "PYTHONPATH": f"{product}:{here.folder}",
        }
        self._worker: subprocess.Popen[bytes] | None = None

    def delays(self) -> Figures:
        """Returns the medians of ``schedules`` and ``keyed``, and leaves a worker running."""
        self._restart(account=0)
        self._wait_for("scheduled", 2 * self._schedules)
        schedules = [self._schedules_delay() for _ in range(self._rounds)]
        keyed = [self._restart(account=10 * (number + 1)) for number in range(self._rounds)]
        progress(
            f"schedules: {[round(delay, 2) for delay in schedules]}, keyed: {[round(delay, 2) for delay in keyed]}"
        )
        return rounded({"schedules": median(schedules), "keyed": median(keyed)})

    def steady_errors(self, minutes: int) -> list[str]:
        secrets = self._here.folder / "secrets"  # ``deploy`` refuses a URL with a password.
        secrets.touch(0o600)
        secrets.write_text("[secrets]\nrabbitmq_password = guest\n")
        self._environment["POSTROOM_SECRETS"] = str(secrets)
        self._environment["POSTROOM_BROKER"] = self._here.url.replace(":guest@", "@")
        crontab = self._python("-m", "postroom", "deploy", "cron", "--user=nobody")
        checks = re.findall(r" check (\S+) --cron ", crontab)
        if not checks:
            raise RuntimeError("postroom deploy cron has printed no check")
        self._here.start("-c", f"from {APP} import main; main()", "dashboard", **self._environment)
        self._wait_for("pages", 2)
        self._run_checks(checks)
        known = len(self._error_lines())
        for minute in range(1, minutes + 1):
            end = time.monotonic() + 60
            self._run_checks(checks)
            for kind in ("pages", "scheduled"):  # Silence proves nothing if these have stopped.
                self._wait_for(kind, len(self._here.effects(kind)) + 1)
            time.sleep(max(0.0, end - time.monotonic()))
            progress(f"minute {minute}: {len(self._error_lines()) - known} error lines")
        return self._error_lines()[known:]

    def _restart(self, account: int) -> float:
        """Enqueues the keyed jobs while no worker runs, and returns how soon a new worker starts the first."""
        if self._worker is not None:
            self._worker.terminate()
            self._worker.wait(TIMEOUT)
        done = len(self._here.effects("keyed"))
        self._python("-c", f"from {APP} import main; main()", str(account))
        launched = time.time()
        self._worker = self._here.start("-m", "postroom", "worker", **self._environment)
        return min(self._wait_for("keyed", done + self._keyed)[done:]) - launched

    def _schedules_delay(self) -> float:
        due = (time.time() // self._period + 1) * self._period
        time.sleep(max(0.0, due - time.time()))
        done = sum(float(line) < due for line in self._here.effects("scheduled"))
        return max(self._wait_for("scheduled", done + self._schedules)) - due

    def _run_checks(self, checks: list[str]) -> None:
        for check in checks:
            report = self._here.folder / f"check-{check}"
            report.unlink(missing_ok=True)
            self._here.start("-m", "postroom", "check", check, "--cron", str(report), **self._environment).wait(
                STARTUP_TIMEOUT
            )
            if not report.exists():
                raise RuntimeError(f"the check {check} has written no result:\n{self._here.log()[-3000:]}")

    def _error_lines(self) -> list[str]:
        self._here.node.evaluate("[catch rabbit_logger_std_h:filesync(Id) || Id <- logger:get_handler_ids()], ok")
        return [line for line in self._here.node.log().splitlines() if "[error]" in line]

    def _wait_for(self, kind: str, count: int) -> list[float]:
        """Returns the first ``count`` times at which jobs of this kind have started."""
        eventually(lambda: len(self._here.effects(kind)) >= count, self._here.log, STARTUP_TIMEOUT)
        return [float(line) for line in self._here.effects(kind)[:count]]

    def _python(self, *arguments: str) -> str:
        environment = self._here.environment(**self._environment)
        return subprocess.check_output([sys.executable, *arguments], cwd=ROOT, env=environment, text=True)
