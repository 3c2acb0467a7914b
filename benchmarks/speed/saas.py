"""Schedules that are set at run time, and the output of jobs, under ``postroom worker`` without options."""

import json
import subprocess
import sys
import time
from contextlib import suppress

from testbed import processes
from testbed.result import Result
from testbed.scene import ROOT, Scene, scene, until
from testbed.waiting import TIMEOUT

APP = "benchmarks.apps.saas"
ROWS = dict.fromkeys(("schedules", "output", "view"))


def run(broker: str, short: bool = False, row: str | None = None) -> Result:
    result = Result(f"saas on {broker}")
    with scene(broker) as here:
        consumer = here.start("-m", "postroom", "worker", "--app", APP)
        if not until(lambda: "consuming" in here.log(), TIMEOUT):
            raise RuntimeError(here.log())
        if row in (None, "schedules"):
            _measure_schedules(result, here, consumer.pid, scale=100 if short else 1)
        if row in (None, "output"):
            _measure_output(result, here, readers=10 if short else 200)
        if row in (None, "view") and broker == "postgresql":
            _measure_view(result, here)
    return result


def _figures(here: Scene, *arguments: object, app: str = APP) -> dict[str, float]:
    command = [sys.executable, "-m", app, *map(str, arguments)]
    return json.loads(subprocess.check_output(command, cwd=ROOT, env=here.environment()))


def _measure_output(result: Result, here: Scene, readers: int) -> None:
    one = _figures(here, "read", 1, 1, 1000)
    result.aim_at_most("median_ms", one["median_ms"], 100)
    many = _figures(here, "read", readers // 4, readers, 50)  # Models write about 50 tokens a second.
    result.note(many_readers={name: round(value, 2) for name, value in many.items()})
    result.aim_at_most("connections_of_many", many["connections"], one["connections"] + 4)
    result.at_most("missing", one["missing"] + many["missing"], 0)


def _measure_view(result: Result, here: Scene) -> None:
    one = _figures(here, 1, app="benchmarks.apps.output_view")
    many = _figures(here, 100, app="benchmarks.apps.output_view")
    result.note(view_connections_of_one=one["connections"])
    result.aim_at_most("view_connections_of_100", many["connections"], one["connections"])
    result.at_most("view_incomplete", one["incomplete"] + many["incomplete"], 0)


def _measure_schedules(result: Result, here: Scene, consumer: int, scale: int) -> None:
    seconds = 2 if scale > 1 else 30
    _figures(here, "store", 100_000 // scale, 40_000)
    result.aim_at_most("percent_with_schedules", 100 * _cores(here, consumer, seconds), 1 if scale == 1 else 100)
    count = 10_000 // scale
    due = _figures(here, "store", count, 10 if scale == 1 else 3)["due"]
    until(lambda: len(here.effects()) >= count, 120)
    result.aim_at_most("seconds_until_all_have_run", time.time() - due, 60)
    result.at_most("missing_or_twice", abs(count - len(here.effects())) + count - len(set(here.effects())), 0)


def _cores(here: Scene, consumer: int, seconds: float) -> float:
    """Returns the cores that the consumer, its executors and the database's connections use."""
    time.sleep(seconds / 6)
    pids = processes.tree(consumer)
    if here.server is not None:
        backends = "SELECT array_agg(pid) FROM pg_stat_activity WHERE datname = 'queues' AND usename IS NOT NULL"
        pids += here.server.value(backends)

    def used() -> dict[int, float]:
        found = {}
        for pid in pids:
            with suppress(OSError):  # An idle connection or executor may end.
                found[pid] = processes.cpu(pid)
        return found

    before = used()
    time.sleep(seconds)
    return sum(cpu - before[pid] for pid, cpu in used().items()) / seconds
