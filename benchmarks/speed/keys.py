"""Jobs with keys under a backlog, in one consumer with 8 threads.

If the variable BASELINE names the folder ``src`` of another checkout, the row ``rates`` compares with that. The row
``neighbour`` also runs on release 0.4 if PYTHONPATH names it.
"""

import json
import os
import subprocess
import sys
import time
from operator import truediv
from statistics import median
from typing import Any

from benchmarks.speed.losses import purge_backlog
from benchmarks.speed.standalone import copy_application
from testbed import processes
from testbed.result import Result, progress
from testbed.scene import PRODUCT, ROOT, Scene, scene, until
from testbed.waiting import TIMEOUT, eventually

APP = "keys"
TENANTS = {"limit": 8, "limit_by": "key"}
SHAPES: dict[str, tuple[dict[str, Any], int]] = {
    "plain": ({}, 1),
    "one ordered key": ({"order_by": "key"}, 1),
    "1000 ordered keys": ({"order_by": "key"}, 1000),
    "4 limited keys": ({"limit": 1, "limit_by": "key"}, 4),
    "1000 limited keys": ({"limit": 1, "limit_by": "key"}, 1000),
}
JOBS = {"10 ms": (0.01, 4000, 0.9), "empty": (0.0, 30_000, 0.5)}  # seconds, backlog, and the least ratio
LEVEL = 0.8  # of a rate, for what must not be slower
WARM_UP, WINDOW = 0.7, 2.0
PAIRS = 5  # of runs with empty jobs, whose rate follows the machine's changing speed
MAX_NEIGHBOUR_WAIT = 20.0
ROWS = dict.fromkeys(("rates", "neighbour", "cost", "limits"))

_ROW_WRITES = """
SELECT sum(n_tup_ins + n_tup_upd + n_tup_del) FROM pg_stat_user_tables
WHERE relname IN ('events', 'delayed', 'claims', 'positions', 'lines')
"""


def run(broker: str, short: bool = False, row: str | None = None) -> Result:
    result = Result(f"keys on {broker}")
    backlog = 20_000 if short else 1_000_000
    if row in (None, "rates"):
        _compare_rates(result, broker, dict(list(SHAPES.items())[1:2]) if short else SHAPES)
    if row in (None, "neighbour"):
        result.at_most("neighbour_seconds", _neighbour_wait(broker, backlog), 1.0)
    if row in (None, "cost"):
        _compare_costs(result, broker, backlog)
    if row in (None, "limits") and broker != "rabbitmq":
        _compare_own_limits(result, broker, short)
    return result


class Site:
    """A scene whose job has these options, and runs the code in ``source``."""

    def __init__(self, here: Scene, options: dict[str, Any], source: object = PRODUCT) -> None:
        self.here = here
        self._variables = {"OPTIONS": json.dumps(options), "PYTHONPATH": f"{source}:{here.folder}:{ROOT}"}
        copy_application(here, APP)

    def enqueue(self, count: int, keys: int, seconds: float, prefix: str = "") -> float:
        """Returns the time at which the last call was enqueued."""
        command = [sys.executable, "-m", APP, str(count), str(keys), str(seconds), prefix]
        environment = self.here.environment(POSTROOM_PUBLISH_TIMEOUT="60", **self._variables)
        return float(subprocess.check_output(command, cwd=ROOT, env=environment))

    def set_limits(self, tenants: int) -> None:
        """Gives so many tenants a limit of their own."""
        command = [sys.executable, "-m", "benchmarks.apps.keys_limits", str(tenants)]
        subprocess.run(command, cwd=ROOT, env=self.here.environment(**self._variables), check=True)

    def consumer(self) -> subprocess.Popen[bytes]:
        return self.here.consumer(APP, **self._variables)

    def starts(self, prefix: str = "") -> list[float]:
        return [float(at) for at, key in map(str.split, self.here.effects()) if key.startswith(prefix)]

    def rate(self) -> float:
        """Returns the starts per second after the warm-up."""
        if not until(lambda: bool(self.here.effects()), TIMEOUT):
            raise RuntimeError(f"no job has started:\n{self.here.log()[-3000:]}")
        began = self.starts()[0] + WARM_UP
        time.sleep(max(0.0, began + WINDOW - time.time()))
        starts = self.starts()
        return sum(began < at <= began + WINDOW for at in starts) / max(0.01, min(WINDOW, max(starts) - began))

    def file_backlog(self) -> subprocess.Popen[bytes]:
        """Starts a consumer, and resumes the queue once that has read the backlog."""
        broker = self.here.broker()
        broker.pause("work")
        consumer = self.consumer()
        eventually(lambda: broker.figures("work").consumers > 0, self.here.log)
        used = -1.0
        while (now := processes.cpu(consumer.pid)) > used + 0.05:
            used = now
            time.sleep(0.5)
        broker.resume("work")
        broker.close()
        return consumer


def _compare_rates(result: Result, broker: str, shapes: dict[str, tuple[dict[str, Any], int]]) -> None:
    checkouts = {"this": PRODUCT} | ({"baseline": os.environ["BASELINE"]} if "BASELINE" in os.environ else {})
    for shape, (options, keys) in shapes.items():
        for job, (seconds, count, goal) in JOBS.items():
            backlog = count if options else 3 * count
            runs: dict[str, list[float]] = {name: [] for name in checkouts}
            for _ in range(PAIRS if "baseline" in checkouts and not seconds else 1):
                for name, source in checkouts.items():
                    runs[name].append(_rate(broker, source, options, backlog, keys, seconds))
            rates = {name: round(median(measured)) for name, measured in runs.items()}
            progress(f"{shape}, {job}: {rates}")
            result.note(**{f"{shape}, {job}": rates})
            result.at_least(f"{shape}, {job}, rate", rates["this"], 1)
            if "baseline" in runs:
                ratio = median(map(truediv, runs["this"], runs["baseline"], strict=False))
                result.aim_at_least(f"{shape}, {job}, to baseline", ratio, goal if options else LEVEL)
    if shapes == SHAPES:
        limited, ordered = (result.figures[f"1000 {kind} keys, 10 ms"]["this"] for kind in ("limited", "ordered"))
        result.aim_at_least("limited_to_ordered", limited / ordered, 0.9)


def _rate(broker: str, source: object, options: dict[str, Any], backlog: int, keys: int, seconds: float) -> float:
    """Returns the starts per second at which the code in ``source`` works off a new backlog."""
    with scene(broker) as here:
        site = Site(here, options, source)
        site.enqueue(backlog, keys, seconds)
        consumer = site.consumer()
        rate = site.rate()
        if source == PRODUCT:
            here.stop([consumer])
            purge_backlog(here, ["work"], expected=backlog - len(site.starts()))
        return rate


def _neighbour_wait(broker: str, backlog: int) -> float:
    """Returns the longest wait of 20 tenants' jobs behind the standing backlog of another."""
    with scene(broker) as here:
        site = Site(here, TENANTS)
        site.enqueue(backlog, 1, 0.01)
        site.file_backlog()
        site.rate()
        enqueued = site.enqueue(20, 20, 0.01, "other")
        if not until(lambda: len(site.starts("other")) == 20, MAX_NEIGHBOUR_WAIT, 0.25):
            return MAX_NEIGHBOUR_WAIT
        return max(0.0, max(site.starts("other")) - enqueued)


def _compare_costs(result: Result, broker: str, backlog: int) -> None:
    """Measures the consumer's CPU time for each job of 10 ms, and on PostgreSQL the rows that are written."""
    sizes = {"small": (10_000, 10), "long": (backlog, 10), "wide": (backlog // 5, backlog // 10)}
    costs = {}
    for name, (count, keys) in sizes.items():
        with scene(broker) as here:
            site = Site(here, TENANTS)
            site.enqueue(count, keys, 0.01)
            consumer = site.file_backlog()
            site.rate()
            cpu, jobs = processes.cpu(consumer.pid), len(site.starts())
            time.sleep(2 * WINDOW)
            costs[name] = 1000 * (processes.cpu(consumer.pid) - cpu) / (len(site.starts()) - jobs)
    result.note(cpu_ms={name: round(cost, 2) for name, cost in costs.items()})
    result.aim_at_most("long_to_small", costs["long"] / costs["small"], 1 / LEVEL)
    result.aim_at_most("wide_to_small", costs["wide"] / costs["small"], 1 / LEVEL)
    if broker == "postgresql":
        for name, keys in (("one_key", 1), ("many_keys", 1500)):
            result.aim_at_most(f"row_writes_{name}", _row_writes(keys), 5.0)


def _compare_own_limits(result: Result, broker: str, short: bool) -> None:
    """Compares the cost of a start when 100 tenants have limits of their own, and when 100,000 have. The backlog
    has the same length. With ``many``, each of its jobs has another tenant, so that no start finds its limit cached.
    With ``many_idle``, the same 100 tenants have jobs as with ``few``."""
    many = 10_000 if short else 100_000
    sizes = {"few": (100, 100), "many_idle": (many, 100), "many": (many, many)}
    costs = {name: _start_cost(broker, limited, busy, backlog=many) for name, (limited, busy) in sizes.items()}
    for name, (limited, busy) in sizes.items():
        figures = {"tenants_with_limits": limited, "tenants_with_jobs": busy, "cpu_ms": round(costs[name], 3)}
        result.note(**{f"limits, {name}": figures})
    for name in ("many_idle", "many"):
        result.aim_at_most(f"limits_{name}_to_few", costs[name] / costs["few"], 1.5)


def _start_cost(broker: str, limited: int, busy: int, backlog: int) -> float:
    """Returns the milliseconds of CPU time that the consumer and the database spend on each job of 10 ms."""
    with scene(broker) as here:
        site = Site(here, TENANTS)
        site.set_limits(limited)
        site.enqueue(backlog, busy, 0.01)
        consumer = site.file_backlog()
        site.rate()
        pids = [consumer.pid, *_session_backends(here)]
        cpu, jobs = sum(map(processes.cpu, pids)), len(site.starts())
        time.sleep(3 * WINDOW)
        return 1000 * (sum(map(processes.cpu, pids)) - cpu) / (len(site.starts()) - jobs)


def _session_backends(here: Scene) -> list[int]:
    """Returns the processes of PostgreSQL that serve consumers."""
    if here.server is None:
        return []
    import psycopg

    with psycopg.connect(here.url) as connection:
        rows = connection.execute("SELECT pid FROM pg_stat_activity WHERE starts_with(application_name, 'postroom:')")
        return [pid for (pid,) in rows]


def _row_writes(keys: int, count: int = 3000) -> float:
    """Returns the rows that are written for each job after its enqueue, over a whole drain."""
    import psycopg

    with scene("postgresql") as here:
        site = Site(here, TENANTS)
        site.enqueue(count, keys, 0.01)
        consumer = site.consumer()
        eventually(lambda: len(site.starts()) == count, here.log)
        here.stop([consumer])
        time.sleep(1)  # the server stores the counts of a connection that has ended
        with psycopg.connect(here.url) as connection:
            ((writes,),) = connection.execute(_ROW_WRITES).fetchall()
        return (int(writes) - count) / count
