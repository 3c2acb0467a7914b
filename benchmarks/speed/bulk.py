"""``enqueue_many`` of a job beside ``queue_json_publish_many`` with the same payloads, in turn on each broker."""

import time
from collections.abc import Callable
from functools import partial
from typing import TypedDict

from benchmarks.speed.bench import Figures, rounds
from benchmarks.speed.losses import purge_backlog
from postroom import Queue, configure, job, queue_json_publish_many
from testbed.result import Result
from testbed.scene import scene

EVENTS, ROUNDS, SECONDS = 5000, 21, 40


class Invite(TypedDict):
    user_id: int
    language: str


invites = Queue("invites", Invite)


@job
def send_invite(user_id: int, language: str = "en") -> None:
    pass


def run(broker: str = "sqlite", short: bool = False) -> Result:
    result = Result(f"bulk-{broker}")
    calls = [{"user_id": number, "language": "de"} for number in range(100 if short else EVENTS)]
    ways = {
        "queue": partial(queue_json_publish_many, invites, calls),
        "job": partial(send_invite.enqueue_many, calls),
    }
    with scene(broker) as here:
        configure(broker=here.url)
        done, found = rounds(
            {name: partial(_rate, way) for name, way in ways.items()}, 1 if short else ROUNDS, SECONDS
        )
        purge_backlog(here, ["invites", "send_invite"], expected=done * len(ways) * len(calls))
    result.note(**found)
    result.aim_at_least("job_to_queue", found["job"]["rate"] / found["queue"]["rate"], 0.9)
    return result


def _rate(publish: Callable[[], list[str]]) -> Figures:
    began = time.perf_counter()
    return {"rate": len(publish()) / (time.perf_counter() - began)}
