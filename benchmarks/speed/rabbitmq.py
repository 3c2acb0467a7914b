"""RabbitMQ, as ratios to a C client (librabbitmq) on the same queues with the same messages, and to other Python
systems, each at its best settings with the same durability: one by one with one by one, windows with windows.

300-byte events on quorum queues of a private node; medians of interleaved rounds. Backlogs are published first, and
a drain is timed from the first event to the last, as the worker sees them: start-up does not count.
"""

import math
from collections.abc import Callable
from functools import partial

from benchmarks.apps.drain import hundreds, singles, works
from benchmarks.peers import WORKERS
from benchmarks.speed.bench import Figures, Rounds, rounds
from benchmarks.speed.rabbitmq_bench import RabbitMQBench
from testbed.result import Result, progress
from testbed.scene import scene

ROUNDS = 3
MOST_SECONDS = 330
DRAIN_ROUNDS, DRAIN_SECONDS = 21, 90
DRAIN, PREFETCH = 40_000, 500
DRAIN_PEERS = 6_000
WORK = 10_000
ONE_BY_ONE, SIXTEEN_THREADS = 1_500, 8_000
MANY, WINDOW = 30_000, 1_000
BUSY = 150
STEADY, A_SECOND = 400, 100

Measures = dict[str, Callable[[RabbitMQBench], Figures]]


def run(short: bool = False, row: str | None = None) -> Result:
    """Three rounds of all rows, or of one; fewer where the machine is so busy that they would take longer than
    ``MOST_SECONDS``. The row ``drains`` alone gets as many as fit into ``DRAIN_SECONDS``. The short form has one
    round of a tenth of the size, without the peers. Without a C client there are no ratios to it."""
    result = Result("rabbitmq")
    rows = ROWS if row is None else {row: ROWS[row]}
    if short and row is None:
        rows = {name: parts for name, parts in ROWS.items() if name != "peers"}
    with scene("rabbitmq") as here:
        bench = RabbitMQBench(here, 10 if short else 1)
        missing = bench.missing_peers() if "peers" in rows else []
        # By name: what two rows need is measured once.
        measures = {name: measure for parts, _ in rows.values() for name, measure in parts.items()}
        if bench.no_yardstick:
            progress(f"going on without ratios to C: {bench.no_yardstick}")
            measures = {name: measure for name, measure in measures.items() if not name.startswith("C ")}
        wanted = {name: partial(measure, bench) for name, measure in measures.items() if name not in missing}
        most, seconds = (DRAIN_ROUNDS, DRAIN_SECONDS) if row == "drains" else (ROUNDS, MOST_SECONDS)
        done, medians = rounds(wanted, 1 if short else most, seconds)
        bench.close()
    result.note(rounds=done, medians=medians)
    if "peers" in rows:
        result.note(missing_peers=missing)
    else:
        result.note(peers="not measured")
    for _, judge in rows.values():
        judge(result, medians)
    return result


DRAINS: Measures = {  # the C client is in the middle, so that it is measured close in time to both workers
    "batch worker": lambda bench: bench.drain(hundreds, DRAIN),
    "C consume": lambda bench: bench.c_consume(DRAIN, PREFETCH),
    "single worker": lambda bench: bench.drain(singles, DRAIN),
}


def _judge_drains(result: Result, found: Rounds) -> None:
    if "C consume" in found:
        result.aim_at_least("batch_worker_to_c", found.ratio("batch worker", "C consume"), 0.6)
        result.aim_at_least("single_worker_to_c", found.ratio("single worker", "C consume"), 0.6)
    result.aim_at_most("cpu_seconds_per_10000", found["single worker"]["cpu"], 0.35)


PEERS: Measures = {
    "batch worker": DRAINS["batch worker"],
    "single worker": DRAINS["single worker"],
    **{name: partial(RabbitMQBench.drain_peer, name=name, full=DRAIN_PEERS) for name in WORKERS},
}


def _judge_peers(result: Result, found: Rounds) -> None:
    best = max((found[name]["rate"] for name in WORKERS if name in found), default=math.inf)
    result.aim_at_most("peers_missing", sum(name not in found for name in WORKERS), 0)
    result.aim_at_least("batch_worker_to_best_peer", found["batch worker"]["rate"] / best, 8)
    result.aim_at_least("single_worker_to_best_peer", found["single worker"]["rate"] / best, 5)


WORKING: Measures = {
    "work without a broker": lambda bench: bench.run("spin", "loop", bench.events(WORK)),
    "work": lambda bench: bench.drain(works, WORK),
}


def _judge_working(result: Result, found: Rounds) -> None:
    result.aim_at_least("work_to_no_broker", found["work"]["rate"] / found["work without a broker"]["rate"], 0.85)


PUBLISHES: Measures = {
    "C publish one": lambda bench: bench.c_publish(ONE_BY_ONE, 1),
    "publish one": lambda bench: bench.publish("one", ONE_BY_ONE, 1),
    "publish one by 16 threads": lambda bench: bench.publish("one", SIXTEEN_THREADS, 16),
    "publish one beside a busy thread": lambda bench: bench.publish("busy", BUSY, 1),
    "C publish many": lambda bench: bench.c_publish(MANY, WINDOW),
    "publish many": lambda bench: bench.publish("many", MANY, WINDOW),
}


def _judge_publishes(result: Result, found: Rounds) -> None:
    one = found["publish one"]["rate"]
    if "C publish one" in found:
        result.aim_at_least(
            "publish_many_to_c", found["publish many"]["rate"] / found["C publish many"]["rate"], 0.85
        )
        result.aim_at_least("publish_one_to_c", one / found["C publish one"]["rate"], 0.65)
    result.aim_at_least("publish_16_threads_to_one", found["publish one by 16 threads"]["rate"] / one, 4)
    # A busy thread runs for 5 ms each time that another one has waited for anything. A publish goes through three
    # threads, and two of them use the socket.
    result.aim_at_most("publish_beside_busy_thread_p50_ms", found["publish one beside a busy thread"]["p50"], 27)


LATENCIES: Measures = {
    "C latency": lambda bench: bench.c_latency(STEADY, A_SECOND),
    "latency": lambda bench: bench.latency(STEADY, A_SECOND),
}


def _judge_latencies(result: Result, found: Rounds) -> None:
    if "C latency" in found:
        result.aim_at_most("latency_median_to_c", found["latency"]["p50"] / found["C latency"]["p50"], 2)
    result.aim_at_most("latency_p99_ms", found["latency"]["p99"], 8)


ROWS: dict[str, tuple[Measures, Callable[[Result, Rounds], None]]] = {
    "drains": (DRAINS, _judge_drains),
    "peers": (PEERS, _judge_peers),
    "work": (WORKING, _judge_working),
    "publish": (PUBLISHES, _judge_publishes),
    "latency": (LATENCIES, _judge_latencies),
}
