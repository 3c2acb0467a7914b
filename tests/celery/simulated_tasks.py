"""Runs the tasks of ``tests.apps.celery_endings`` on the simulated machine."""

import importlib
import os
import time

APP = "tests.apps.celery_endings"
QUEUE = "celery.celery"


class Tasks:
    def __init__(self, simulated):
        os.environ["POSTROOM_CELERY"] = f"{APP}:app"  # the test's body runs in a process of its own
        self.module = importlib.import_module(APP)
        self.app, self.linked = self.module.app, self.module.linked
        self._simulated = simulated

    def consumer(self, *flags):
        return self._simulated.consumer("--all", *(flags or ["-c", "1"]), app=APP)

    def finish(self, seconds=60):
        """Waits until the queue is empty, and again two seconds later in case a task has followed."""
        for _ in range(2):
            self._simulated.until(lambda: self._simulated.empty(QUEUE), seconds)
            time.sleep(2)

    def story(self, n):
        """Returns the task's runs, stored states, callbacks, errbacks and revocations."""
        states = [
            effect["error"] or effect["state"] for effect in self._simulated.effects("stored") if effect["n"] == n
        ]
        runs, callbacks, errbacks, revocations = (
            [kind] * self._simulated.ns(kind).count(n) for kind in ("begin", "callback", "errback", "revoked")
        )
        return [*runs, *states, *callbacks, *errbacks, *revocations]
