"""The row ``formats`` of the soak ``releases``: this source opens what each release has stored, and finishes it."""

import base64
import os
import shutil
import subprocess
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from testbed.postgres import Postgres
from testbed.rabbit import RabbitNode, kill_group
from testbed.result import Result, progress
from testbed.scene import PRODUCT, ROOT, Scene, scene, until
from testbed.waiting import CHILD_ENVIRONMENT, TIMEOUT

APP = "stored_formats"
FIRST_WITH_POSTGRESQL = 2

# Each table lists effects of the application under the first release that can cause them.
BEGUN = {
    1: ("attempt 1", "burial", "once", "finished Django task"),
    2: ("first step", "parallel step 1", "parallel step 2", "step before the sleep"),
    3: ("finished Celery task", "kept argument"),
}
"""What the first source's worker does."""
WAITING = {
    1: ("waiting", "short delay", "outbox", "waiting Django task", "mail", "inbound mail", "unique key", "limit key"),
    2: ("urgent", "step after the sleep"),
    3: ("job", "waiting Celery task"),
    4: ("job on a shared queue",),
    5: ("positional argument", "secret", "fair key"),
    8: ("Django task with its own queue",),
    10: ("mail about errors",),
}
"""What the second source's worker does by itself."""
HELD = {
    1: ("dead letter", "attempt 2", "long delay", "paused", "Django's schedule", "token"),
    2: ("result of finished Django task", "kept result", "last step"),
    3: ("result of finished Celery task",),
    4: ("bound-token",),
    5: ("stored schedule", "output"),
    6: ("cause of the hold", "held key"),
    7: ("paused key",),
}
"""What must not happen before the application's ``finish``."""
ORPHANED = {4: ("start of the orphan",)}
"""What a worker of the first source is killed in, and no worker may start again."""
NOT_ON_RABBITMQ = ("fair key", "cause of the hold", "held key", "paused key")
ORDERED = [str(number) for number in range(10)]


class HandoverError(Exception):
    """A stage of a handover has failed."""


def exchange_formats(releases: list[Path], result: Result) -> None:
    """``releases`` has the folder of each release's source, from 0.1 on. The brokers run side by side."""
    handovers = [(f"upgrade_from_0.{number}", number, source, PRODUCT) for number, source in enumerate(releases, 1)]
    handovers.append((f"downgrade_to_0.{len(releases)}", len(releases), PRODUCT, releases[-1]))

    with RabbitNode() as node, Postgres() as postgres:

        def hand_over_on(broker: str) -> None:
            for name, release, writer, reader in handovers:
                location: str | RabbitNode = node if broker == "rabbitmq" else broker
                if broker == "postgresql":
                    if release < FIRST_WITH_POSTGRESQL:
                        continue
                    database = name.replace(".", "_")
                    postgres.create(database)
                    location = postgres.address(database)
                with scene(location) as here:
                    has_passed = _Handover(here, release).passes(f"{broker}_{name}", writer, reader)
                result.at_least(f"{broker}_{name}", has_passed, 1)

        with ThreadPoolExecutor() as pool:
            list(pool.map(hand_over_on, ("sqlite", "postgresql", "rabbitmq")))


class _Handover:
    """Lets one source store each format that ``release`` had, and another source finish the work."""

    def __init__(self, here: Scene, release: int) -> None:
        self._here = here
        self._release = release
        self._expected: Counter[str] = Counter()
        self._environment = CHILD_ENVIRONMENT | {
            "DJANGO_SETTINGS_MODULE": f"{APP}.settings",
            "FORMATS_RELEASE": str(release),
            "POSTROOM_ENCRYPTION_KEYS": base64.urlsafe_b64encode(os.urandom(32)).decode(),
        }

    def passes(self, name: str, writer: Path, reader: Path) -> bool:
        # The workers of some releases search the whole project for jobs, so the application gets its own folder.
        shutil.copytree(ROOT / "soaks/apps" / APP, self._here.folder / APP)
        try:
            self._store(writer)
            self._finish(reader)
        except (HandoverError, subprocess.TimeoutExpired) as error:
            progress(f"{name} failed: {error}\n{self._here.log()[-20_000:]}")
            return False
        progress(f"{name} passed")
        return True

    def _store(self, source: Path) -> None:
        self._install(source)
        worker = self._start("django", "process_queue", "--all")
        self._wait("the first tick", lambda: bool(self._ticks()))
        self._run(APP, "begin")
        self._expect(BEGUN)
        self._stop(worker)
        if self._release >= min(ORPHANED):
            self._run(APP, "hang")
            worker = self._start("django", "process_queue", "--queue_name", "celery.orphans")
            self._expect(ORPHANED)
            kill_group(worker)
        self._run(APP, "leave")
        self._run(APP, "crash")

    def _finish(self, source: Path) -> None:
        self._install(source)
        old_ticks = len(self._ticks())
        worker = self._start("django", "postroom", "worker")
        self._expect(WAITING)
        self._run(APP, "finish")
        self._expect(HELD)
        self._wait("the ordered events", lambda: self._here.effects("ordered") == ORDERED)
        self._wait("one tick for each second", lambda: self._has_all_ticks() and len(self._ticks()) > old_ticks)
        self._run(APP, "check")
        self._stop(worker)
        self._expect({})

    def _install(self, source: Path) -> None:
        self._environment["PYTHONPATH"] = os.pathsep.join(map(str, (source, self._here.folder, ROOT)))
        self._run("django", "migrate", "--verbosity", "0")

    def _expect(self, effects: dict[int, tuple[str, ...]]) -> None:
        """Waits for these effects. Each must happen once, and nothing else may have happened."""
        self._expected.update(name for first, names in effects.items() if first <= self._release for name in names)
        if self._here.url.startswith("amqp"):
            self._expected -= Counter(NOT_ON_RABBITMQ)
        until(lambda: Counter(self._here.effects()) >= self._expected, TIMEOUT)
        noted = Counter(self._here.effects())
        if noted != self._expected:
            raise HandoverError(f"missing: {list(self._expected - noted)}; too many: {list(noted - self._expected)}")

    def _ticks(self) -> list[int]:
        return sorted(map(int, self._here.effects("ticks")))

    def _has_all_ticks(self) -> bool:
        ticks = self._ticks()
        return ticks == list(range(ticks[0], ticks[-1] + 1))

    def _wait(self, what: str, condition: Callable[[], bool]) -> None:
        if not until(condition, TIMEOUT):
            raise HandoverError(f"waited in vain for {what}")

    def _start(self, *arguments: str) -> subprocess.Popen[bytes]:
        return self._here.start("-m", *arguments, **self._environment)

    def _run(self, *arguments: str) -> None:
        if self._start(*arguments).wait(2 * TIMEOUT) != 0:
            raise HandoverError(f"`{' '.join(arguments)}` failed")

    def _stop(self, worker: subprocess.Popen[bytes]) -> None:
        if self._here.stop([worker]) != [0]:
            raise HandoverError("a worker did not stop cleanly")
