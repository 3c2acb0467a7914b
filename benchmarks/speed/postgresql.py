"""PostgreSQL, as ratios to bare statements on a table with the same rows, and to other Python systems on the same
server, each at its best settings with the same durability.

300-byte events; medians of interleaved rounds. Backlogs are there first, and a drain is timed from the first event to
the last, as the worker sees them: start-up does not count. The row ``open-transaction`` takes ten minutes for each
system that keeps up.
"""

from collections.abc import Callable, Collection
from functools import partial

from benchmarks.apps.drain import batches, singles
from benchmarks.peers.postgresql import PEERS
from benchmarks.speed.bench import TIMING_MARGIN, Figures, Medians, rounds
from benchmarks.speed.postgresql_bench import PostgreSQLBench
from testbed.result import Result
from testbed.scene import scene

ROUNDS = 3
MOST_SECONDS = 330
DRAIN = 100_000
"""Enough for seconds of work. A new worker's first cleanup imports psycopg into an executor, which takes 0.2 s."""
MILLION, THOUSAND = 1_000_000, 1000
ONE_BY_ONE, SIXTEEN_THREADS, MANY, WINDOW = 1000, 4000, 20_000, 1000
STEADY, A_SECOND = 400, 100
MINUTES, MINUTE = 10, 60.0

Measures = dict[str, Callable[[PostgreSQLBench], Figures]]
Judge = Callable[[Result, Medians], None]


def run(short: bool = False, row: str | None = None, peers: Collection[str] = tuple(PEERS)) -> Result:
    """Three rounds of each row; fewer where the machine is so busy that they would take longer than
    ``MOST_SECONDS``. In the short form one round of a tenth of the size."""
    result = Result("postgresql")
    with scene("postgresql") as here:
        bench = PostgreSQLBench(here, 10 if short else 1)
        missing = {*PEERS} - {*peers} | {*bench.missing_peers()}
        result.note(peers_missing=sorted(missing))
        for name, (measures, judge) in ROWS.items():
            if row in (None, name):
                wanted = {each: partial(measure, bench) for each, measure in measures.items() if each not in missing}
                done, medians = rounds(wanted, 1 if short or name in ONCE else ROUNDS, MOST_SECONDS)
                result.note(**{name: {"rounds": done, **medians}})
                judge(result, medians)
        bench.close()
    return result


def _of_peers(measure: Callable[..., Figures], *arguments: object) -> Measures:
    return {name: lambda bench, name=name: measure(bench, name, *arguments) for name in PEERS}


def _best(found: Medians, figure: str) -> float | None:
    """The most that a peer reaches."""
    return max((found[name][figure] for name in PEERS if name in found), default=None)


def _drains(events: int) -> Measures:
    return {
        "bare DELETE": lambda bench: bench.bare_delete(events),
        "session": lambda bench: bench.session(events),
        "batch worker": lambda bench: bench.drain(batches, events),
        "single worker": lambda bench: bench.drain(singles, events),
        **_of_peers(PostgreSQLBench.drain_peer, events),
    }


def _judge_drains(result: Result, found: Medians, of: str = "") -> None:
    bare, batch, single = (found[name]["rate"] for name in ("bare DELETE", "batch worker", "single worker"))
    result.aim_at_least(f"session{of}_to_bare_delete", found["session"]["rate"] / bare, 0.6)
    result.note(**{f"batch_worker{of}_to_bare_delete": round(batch / bare, 3)})
    if best := _best(found, "rate"):
        result.aim_at_least(f"batch_worker{of}_to_best_peer", batch / best, 4)
        result.note(**{f"single_worker{of}_to_best_peer": round(single / best, 3)})


def _publishes(publish: Callable[[str, int, int], Figures]) -> Figures:
    """Events a second in three ways. ``publish`` gets the way, the number of events, and that of threads or of a
    list's events."""
    return {
        "one_by_one": publish("one", ONE_BY_ONE, 1)["rate"],
        "by_16_threads": publish("one", SIXTEEN_THREADS, 16)["rate"],
        "by_1000": publish("many", MANY, WINDOW)["rate"],
    }


PUBLISHES: Measures = {
    "bare INSERT": lambda bench: _publishes(bench.bare_insert),
    "postroom": lambda bench: _publishes(bench.publish),
    **_of_peers(lambda bench, name: _publishes(partial(bench.publish_peer, name))),
}


def _judge_publishes(result: Result, found: Medians) -> None:
    for way, rate in found["postroom"].items():
        result.aim_at_least(f"publish_{way}_to_bare_insert", rate / found["bare INSERT"][way], 0.5)
        if best := _best(found, way):
            result.note(**{f"publish_{way}_to_best_peer": round(rate / best, 2)})


LATENCIES: Measures = {
    "bare INSERT and NOTIFY": lambda bench: bench.bare_latency(STEADY, A_SECOND),
    "postroom": lambda bench: bench.latency(STEADY, A_SECOND),
    **_of_peers(PostgreSQLBench.latency_peer, STEADY, A_SECOND),
}


def _judge_latencies(result: Result, found: Medians) -> None:
    result.aim_at_most("latency_p50_ms", found["postroom"]["p50"], 3)
    result.aim_at_most("latency_p50_to_bare", found["postroom"]["p50"] / found["bare INSERT and NOTIFY"]["p50"], 2)
    if peers := [found[name]["p50"] for name in PEERS if name in found]:
        result.aim_at_most("latency_p50_to_best_peer", found["postroom"]["p50"] / min(peers), 1)


BESIDE_SNAPSHOT: Measures = {
    "postroom": lambda bench: bench.beside_snapshot(MINUTES, MINUTE),
    **_of_peers(PostgreSQLBench.peer_beside_snapshot, MINUTES, MINUTE),
}


def _judge_beside_snapshot(result: Result, found: Medians) -> None:
    result.aim_at_most("latency_last_minute_to_first", found["postroom"]["last"] / found["postroom"]["first"], 1.2)


BACKLOGS: Measures = {
    "a thousand waiting": lambda bench: bench.backlog(THOUSAND),
    "a million waiting": lambda bench: bench.backlog(bench.events(MILLION)),
    **_drains(MILLION),
}


def _judge_backlogs(result: Result, found: Medians) -> None:
    thousand, million = found["a thousand waiting"], found["a million waiting"]
    for figure in ("publish", "take"):
        ratio = million[figure] / thousand[figure]
        result.at_most(f"{figure}_with_a_million_to_a_thousand", ratio, TIMING_MARGIN)
        result.aim_at_most(f"{figure}_with_a_million_to_a_thousand", ratio, 1.5)
    result.aim_at_most("queues_with_a_million_ms", million["queues"], 100)  # it counts 10,000 before it estimates
    _judge_drains(result, found, "_of_a_million")


ROWS: dict[str, tuple[Measures, Judge]] = {
    "drains": (_drains(DRAIN), _judge_drains),
    "publish": (PUBLISHES, _judge_publishes),
    "latency": (LATENCIES, _judge_latencies),
    "million": (BACKLOGS, _judge_backlogs),
    "open-transaction": (BESIDE_SNAPSHOT, _judge_beside_snapshot),
}
ONCE = ("million", "open-transaction")
"""Rows that take minutes, and so have one round."""
