"""A cluster of three RabbitMQ nodes on this machine. Each is killed in turn under load, and started again before the
next.

Held if every event whose publish returned is consumed, some publishes are confirmed in every 15 s, and afterwards
each consumer consumes again.
"""

import time

from postroom.core.consumer.recording.metrics_records import METRICS
from postroom.core.history.stream import STREAM as HISTORY
from soaks.fleet import Fleet
from testbed.rabbit import RabbitCluster
from testbed.result import Result, progress
from testbed.scene import scene
from testbed.waiting import eventually


def run(short: bool = False) -> Result:
    """Each node twice; in the short form one kill of one node, for a cluster takes 10 s and more to start, on a
    machine that may have other things to do."""
    result = Result("cluster-kill")
    with RabbitCluster() as cluster, scene(cluster.url) as here:
        fleet = Fleet(here)
        # RabbitMQ 3.10 cannot start a node again that was killed while it created a stream.
        eventually(lambda: cluster.leader_of(HISTORY) and cluster.leader_of(METRICS))
        outages, back = [], []
        for number in range(1 if short else 6):
            node = cluster.nodes[number % 3]
            gone = time.time()
            node.kill()
            while_down = fleet.resumed(60) or (60.0, 60.0)
            node.start()
            outages.append((gone, time.time()))
            once_up = fleet.resumed(60) or (60.0, 60.0)
            back.append(max(*while_down, *once_up))
            progress(f"kill {number + 1}: all at work again after {while_down} s, and {once_up} s after the start")
        deaf = fleet.resumed(60) is None
        gap = fleet.longest_gap()
        fleet.end(outages, result, acknowledged=2.0 if short else 0.5)
        result.note(kills=len(outages), back_after=back)
        result.at_most("longest_without_a_confirm", gap, 60 if short else 15)
        result.at_most("deaf", float(deaf), 0)
    return result
