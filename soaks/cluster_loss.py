"""A cluster of three RabbitMQ nodes on this machine permanently loses one node. The other two must do all the work.

Each row is a generator, which yields once, at the point where the node is killed. So all rows share one cluster.
"""

import itertools
import subprocess
import time
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing
from functools import partial

from postroom import configure
from postroom.errors import BrokerError
from soaks.apps import clustered
from testbed.proxy import Proxy
from testbed.rabbit import RabbitCluster, RabbitNode
from testbed.result import Result, progress
from testbed.scene import Scene, executors_of, scene, until
from testbed.waiting import TIMEOUT, eventually

VICTIM = 2  # the position of the node that is killed
STALL_TIMEOUT = 30.0
MAX_CONSUMERS = 4
FIND_SETTING = (
    '{ok, Schema} = file:read_file(code:priv_dir(rabbit) ++ "/schema/rabbit.schema"),'
    ' binary:match(Schema, <<"consumer_max_per_channel">>)'
)
REDELIVERY_TIMEOUT = 120.0  # RabbitMQ 4.3 waits a minute before it takes back the jobs of a lost node's consumers


def new_queue(here: Scene, cluster: RabbitCluster, result: Result) -> Iterator[None]:
    """The first enqueue to a queue that does not exist yet succeeds."""
    yield
    refused = 0
    try:
        clustered.first.enqueue("job")
    except BrokerError as error:
        progress(f"the first enqueue has failed: {error}")
        refused = 1
    result.at_most("refused", refused, 0)


def running_jobs(here: Scene, cluster: RabbitCluster, result: Result) -> Iterator[None]:
    """Jobs do not start again if their worker reconnects to another node while they run."""
    survivor = cluster.nodes[0]
    with closing(Proxy(cluster.nodes[VICTIM].port)) as balancer:
        for number in range(3):
            clustered.running.enqueue(f"long-{number}")
        _start_worker(here, "running", balancer.through(cluster.nodes[VICTIM].url))
        eventually(lambda: len(_starts(here, "running")) == 3)
        yield
        balancer.redirect(survivor.port)
        eventually(lambda: "the broker is back" in here.log())
        clustered.running.enqueue("short")
        eventually(lambda: _has_started(here, "running", "short"))
        (here.folder / "release").touch()
        is_empty = until(lambda: _count_messages(survivor, "running") == 0, REDELIVERY_TIMEOUT, pause=1)
        result.at_least("acknowledged", is_empty, 1)
        result.at_most("started_again", _starts(here, "running").total() - 4, 0)


def count(here: Scene, cluster: RabbitCluster, result: Result) -> Iterator[None]:
    """The workers that knew only the lost node are not counted."""
    with closing(here.broker()) as broker:
        broker.declare("counted")
        _start_worker(here, "counted", cluster.nodes[VICTIM].url)
        eventually(lambda: broker.figures("counted").consumers == 1)
    yield
    with closing(here.broker()) as broker:
        result.at_most("workers_of_the_lost_node", broker.figures("counted").consumers, 0)
        _start_worker(here, "counted")
        clustered.counted.enqueue("job")
        eventually(lambda: _starts(here, "counted"))
        workers = broker.figures("counted").consumers
        result.at_most("miscounted_workers", abs(workers - 1), 0)


def keys(here: Scene, cluster: RabbitCluster, result: Result) -> Iterator[None]:
    """A busy worker takes over the keys of a worker that knew only the lost node."""
    with closing(here.broker()) as broker:
        broker.declare("keyed", keys=True)
        _start_worker(here, "keyed")
        _start_worker(here, "keyed", cluster.nodes[VICTIM].url)
        eventually(lambda: broker.figures("keyed").consumers == 2)
    yield
    names = [f"long-{number}" for number in range(24)]
    for name in names:
        clustered.keyed.enqueue(name)
    until(lambda: len(_starts(here, "keyed")) == len(names), STALL_TIMEOUT)
    result.at_most("keys_without_a_worker", len(names) - len(_starts(here, "keyed")), 0)


def deploy(here: Scene, cluster: RabbitCluster, result: Result) -> Iterator[None]:
    """While two stopping workers finish a long job each, their successor uses the rest of the queue's limit."""
    with closing(here.broker()) as broker:
        broker.declare("limited", keys=True)
    yield
    worker = _start_worker(here, "limited")
    clustered.limited.enqueue("long-0")
    eventually(lambda: _starts(here, "limited"))
    handed_over = 0
    seconds = []
    for release in (1, 2):
        stopped_at = time.monotonic()
        worker.terminate()
        worker = _start_worker(here, "limited")
        eventually(partial(executors_of, worker.pid))
        for number in range(12):
            clustered.limited.enqueue(f"short-{release}-{number}")
        clustered.limited.enqueue(f"long-{release}")
        handed_over += until(partial(_has_started, here, "limited", f"long-{release}"), STALL_TIMEOUT)
        seconds.append(round(time.monotonic() - stopped_at, 1))
    result.note(seconds_of_deploys=seconds)
    result.at_least("deploys_without_a_stall", handed_over, 2)
    changes = (1 if line.startswith("start") else -1 for line in here.effects("limited"))
    result.at_most("most_at_a_time", max(itertools.accumulate(changes)), clustered.LIMIT)


def consumer_max(here: Scene, cluster: RabbitCluster, result: Result) -> Iterator[None]:
    """A worker whose concurrency grows stays within ``consumer_max_per_channel``, if RabbitMQ has that setting."""
    with closing(here.broker()) as broker:
        broker.declare("growing")
    yield
    node = cluster.nodes[0]
    if node.evaluate(FIND_SETTING) == "nomatch":
        result.aim_at_least("has_consumer_max_per_channel", 0, 1)
        return
    node.evaluate(f"application:set_env(rabbit, consumer_max_per_channel, {MAX_CONSUMERS})")
    calls = 600
    for number in range(calls):
        clustered.growing.enqueue(str(number))
    _start_worker(here, "growing", node.url)
    until(lambda: len(_starts(here, "growing")) == calls, TIMEOUT)
    result.at_most("not_started", calls - len(_starts(here, "growing")), 0)
    result.at_most("refused_consumers", here.log().count("consumers per channel"), 0)


ROWS = {
    "new-queue": new_queue,
    "running-jobs": running_jobs,
    "count": count,
    "keys": keys,
    "deploy": deploy,
    "consumer-max": consumer_max,
}
SHORT_ROWS = ["new-queue", "count"]


def run(short: bool = False, row: str | None = None) -> Result:
    """The short form has only the rows that need no long waits."""
    result = Result("cluster-loss")
    names = SHORT_ROWS if short else list(ROWS)
    if row is not None:
        names = [row]
    with RabbitCluster() as cluster, ExitStack() as stack:
        configure(broker=cluster.url)
        rows = {name: stack.enter_context(closing(_play(name, cluster, result))) for name in names}
        for steps in rows.values():
            next(steps)
        cluster.nodes[VICTIM].kill()
        for name, steps in rows.items():
            progress(f"the row {name}")
            next(steps, None)
    return result


def _play(name: str, cluster: RabbitCluster, result: Result) -> Generator[None]:
    with scene(cluster.url) as here:
        yield from ROWS[name](here, cluster, result)


def _start_worker(here: Scene, queue: str, url: str | None = None) -> subprocess.Popen[bytes]:
    arguments = ("--app", clustered.__name__, "--grace", "300", queue)
    return here.start("-m", "postroom", "worker", *arguments, POSTROOM_BROKER=url or here.url)


def _starts(here: Scene, queue: str) -> Counter[str]:
    """Returns how often each job of the queue has started."""
    return Counter(line.split()[1] for line in here.effects(queue) if line.startswith("start"))


def _has_started(here: Scene, queue: str, name: str) -> bool:
    return name in _starts(here, queue)


def _count_messages(node: RabbitNode, queue: str) -> int:
    """Returns the number of a queue's messages, including the unacknowledged ones, which AMQP does not count."""
    return int(
        node.evaluate(
            f'{{ok, Q}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<"/">>, queue, <<"{queue}">>)),'
            " {Name, _} = amqqueue:get_pid(Q),"
            " {ok, {_, Count}, _} = ra:local_query({Name, node()}, fun rabbit_fifo:query_messages_total/1), Count"
        )
    )
