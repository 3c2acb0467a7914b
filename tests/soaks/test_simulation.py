"""Seeded rounds of the soak ``simulation``, and what its plans draw."""

import json
import math
import os
import subprocess
import sys
from argparse import ArgumentParser
from functools import cache
from inspect import signature
from itertools import combinations
from pathlib import Path

import pytest

from postroom.cli import process_queue
from postroom.core.queues.options import HandlerOptions
from postroom.core.queues.queue import Queue, QueueOptions
from soaks.chaos.workloads import Workload
from soaks.simulation.faults import FAULTS
from soaks.simulation.plan import draw
from testbed.simulator.kernel import current
from testbed.simulator.machine import simulate
from tests.long_runs import size

ROUNDS = size(7, 31)

NOT_DRAWN = {
    "max_bytes": "publishers refuse a larger payload, so no consumer would get one",
    "version": "simulated processes share their modules, so all have the same version",
    "upgrade": "as for version",
    "expires": "it is only the default of a publish's own expires",
    "debounce_max": "each drawn debounce has its default, which takes the same path",
    "cost": "the checker does not judge costs; test_rate_limits_costs.py does",
    "cost_rate": "as for cost",
    "total_rate": "the reference model of the lines draws it",
    "group": "it selects queues, and the checker expects every consumer to serve all",
    "priority": "the checker does not judge the shares of queues; test_consumer_groups_and_priorities.py does",
    "max_concurrency": "the checker does not judge a worker's size; test_adaptive.py does",
    "--max-concurrency": "as for max_concurrency",
    "--memory": "as for max_concurrency",
    "--connections": "as for max_concurrency",
    "--reload": "it is for development, and the simulation saves no files",
    "using": "the simulation has one database",
    "burst": "it is only a threshold of the checks",
    "steady": "as for burst",
    "--queue": "the checker expects every consumer to serve every queue, which --all does",
    "--queue_name": "as for --queue",
    "--multi_threaded": "as for --queue",
    "--shared": "as for --queue",
    "--queues": "as for --queue",
    "--concurrency": "it is another name of --processes",
    "--worker_num": "only workers read it",
    "--loglevel": "only Celery's logging reads it",
    "--health": "it listens on a real socket",
    "--until-empty": "the checker expects consumers to run until they are stopped",
    "--in-process": "it has no executors, and is for debugging",
}
"""The options that no plan draws, each with the reason."""

EXCLUSIVE = [
    *(("order_by", other) for other in ("unique_by", "keep", "debounce", "priorities")),
    ("fair_by", "limit_by"),
    *((option, "once") for option in ("unique_by", "keep", "debounce")),
]
"""The pairs of options that Postroom refuses."""


def play(seeds, hash_seed="0"):
    """Returns the outcomes of these rounds. They run in a new interpreter, as in ``make soak``, because what earlier
    tests have left in this one could change what a seed does."""
    program = (
        "import msgspec; from soaks.simulation.soak import draw, play_round; "
        f"print(msgspec.json.encode([play_round(draw(seed)) for seed in {seeds}]).decode())"
    )
    environment = os.environ | {"PYTHONHASHSEED": hash_seed}
    output = subprocess.check_output([sys.executable, "-c", program], cwd=Path(__file__).parents[2], env=environment)
    return json.loads(output)


@pytest.mark.medium
@pytest.mark.parametrize(
    "seeds",
    [
        range(1, 2),
        range(2, 3),
        *(pytest.param(range(first, first + 4), marks=pytest.mark.slow) for first in range(3, ROUNDS, 4)),
    ],
    ids=lambda seeds: str(seeds.start),
)
def test_rounds_keep_every_promise(seeds):
    for outcome in play(seeds):
        assert not outcome["broken"], outcome["report"]
        assert outcome["counts"]["runs"] > 0


@pytest.mark.slow
def test_a_seed_gives_the_same_trace_in_another_interpreter():
    """The two differ in the order of their sets."""
    seed = next(each for each in range(1000) if (plan := draw(each)).tasks and plan.flows and len(plan.steps) == 12)
    ((one,), (other,)) = play([seed], "1"), play([seed], "2")
    assert one["trace"] == other["trace"] != 0


@cache
def plans():
    return [draw(seed) for seed in range(1500)]


def options_of(workload):
    """Returns the options in which the workload differs from the plainest one."""
    plain = Workload(queue="plain", concurrency=None, processes=None, batch_seconds=0.1)
    given, usual = (each.queue_options | each.worker_options for each in (workload, plain))
    return {name for name, value in given.items() if value != usual.get(name)}


@pytest.mark.slow
def test_every_option_is_drawn_or_exempted():
    parser = ArgumentParser(add_help=False)
    process_queue.add_arguments(parser)
    flags = {word.rstrip(",") for word in parser.format_help().split("options:")[1].split() if word[:2] == "--"}
    known = {*QueueOptions.__annotations__, *HandlerOptions.__struct_fields__, "retry_rules", *flags} - {"--all"}
    known |= {name for name, each in signature(Queue.__init__).parameters.items() if each.kind is each.KEYWORD_ONLY}
    drawn = {name for plan in plans() for workload in plan.workloads for name in options_of(workload)}
    drawn |= {word for plan in plans() for node in plan.consumers for word in plan.flags(node) if word[:2] == "--"}
    assert known - drawn == set(NOT_DRAWN), (
        "give a new option a field of Workload or Plan in soaks/chaos, and draw it in "
        "soaks/simulation/plan.py; or add it to NOT_DRAWN"
    )


@pytest.mark.medium
def test_the_options_of_a_queue_are_drawn_in_all_pairs_that_postroom_accepts():
    drawn = [options_of(workload) for plan in plans() for workload in plan.workloads if not workload.batch_size]
    pairs = {frozenset(pair) for options in drawn for pair in combinations(options, 2)}
    missing = {frozenset(pair) for pair in combinations(set().union(*drawn), 2)} - pairs
    assert missing == set(map(frozenset, EXCLUSIVE))


@pytest.mark.medium
def test_every_fault_is_drawn_and_some_rounds_have_none():
    assert {step.fault for plan in plans() for step in plan.steps} == set(FAULTS)
    assert not all(plan.steps for plan in plans())


def test_a_sleep_lets_other_threads_run_after_decades_of_virtual_time():
    def turns_taken(machine):
        machine.kernel.now = 2.0**31
        before = current().turn
        current().sleep(0.0)
        return current().turn - before

    assert simulate(turns_taken, seconds=math.inf) == 1
