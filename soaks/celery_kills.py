"""Celery's tasks of 10 ms under SIGKILL, in turn of one process that runs tasks and of a whole consumer. A quarter of
the tasks has ``acks_late``. They run on Postroom with PostgreSQL, and then on Celery's worker with RabbitMQ.

Held if on Postroom each task has finished or is a dead letter, and none without ``acks_late`` has begun twice.
"""

import random
import subprocess
from collections import Counter
from collections.abc import Callable

from postroom.base.wire.message import Message
from postroom.brokers.interface.dead_letters import SweepAction
from testbed.processes import tree
from testbed.result import Result, progress
from testbed.scene import Scene, kill, scene, serving_executors_of, until
from testbed.waiting import PATIENCE

APP = "soaks.apps.celery_killed"
QUEUE = "celery.celery"
QUIET = 20.0  # seconds without a finished task, after which Celery's worker is taken to be done


def run(short: bool = False) -> Result:
    """10,000 tasks and 30 kills. In the short form 600 and 2, and only on Postroom."""
    result = Result("celery-kills")
    tasks, kills = (600, 2) if short else (10_000, 30)
    result.note(tasks=tasks, kills=kills)
    with scene("postgresql") as here:
        _on_postroom(here, tasks, kills, result)
    if not short:
        with scene("rabbitmq") as here:
            _on_celery(here, tasks, kills, result)
    return result


def _on_postroom(here: Scene, tasks: int, kills: int, result: Result) -> None:
    environment = {"TASKS_BROKER": "postroom://", "POSTROOM_CELERY": f"{APP}:app"}
    _publish(here, tasks, environment)
    command = "-m", "postroom", "process_queue", "--all", "--processes", "2"
    _kill(here, tasks, kills, lambda: here.start(*command, **environment))
    broker = here.broker()

    def is_empty() -> bool:
        figures = broker.figures(QUEUE)
        return not (figures.ready or figures.in_hand or figures.delayed)

    until(is_empty, 5 * PATIENCE, 0.5)
    dead: set[int] = set()

    def note(letter: Message) -> SweepAction:
        dead.add(int(letter.id))
        return SweepAction.KEEP

    broker.sweep_dead(QUEUE, note)
    broker.close()
    began, done = Counter(map(int, here.effects("began"))), set(map(int, here.effects()))
    result.note(finished=len(done), dead_letters=len(dead), dead_without_having_begun=len(dead - began.keys()))
    result.note(dead_although_finished=len(dead & done), dead_with_acks_late=sum(not each % 4 for each in dead))
    result.at_most("lost", tasks - len(done | dead), 0)
    result.at_most("began_twice_without_acks_late", _twice(began), 0)


def _on_celery(here: Scene, tasks: int, kills: int, result: Result) -> None:
    environment = {"TASKS_BROKER": here.url}
    _publish(here, tasks, environment)
    command = "-m", "celery", "-A", APP, "worker", "-c", "2"
    _kill(here, tasks, kills, lambda: here.start(*command, "-n", f"w{random.getrandbits(32)}", **environment))
    while _finishes(here, len(here.effects()) + 1, QUIET):
        pass
    lost = set(range(tasks)) - set(map(int, here.effects()))
    result.note(celery_lost=len(lost), celery_lost_with_acks_late=sum(not each % 4 for each in lost))
    result.note(celery_began_twice_without_acks_late=_twice(Counter(map(int, here.effects("began")))))


def _publish(here: Scene, tasks: int, environment: dict[str, str]) -> None:
    if here.start("-m", APP, str(tasks), **environment).wait(10 * PATIENCE):
        raise RuntimeError(here.log()[-4000:])


def _kill(here: Scene, tasks: int, kills: int, start: "Callable[[], subprocess.Popen[bytes]]") -> None:
    """Starts two consumers, and spreads the kills over the run. The last consumers keep running."""
    consumers = [start(), start()]
    for number in range(kills):
        if not _finishes(here, tasks * (number + 1) // (kills + 2), 2 * PATIENCE):
            raise RuntimeError(here.log()[-4000:])
        victim = consumers[0]  # the older one
        if not until(lambda pid=victim.pid: bool(serving_executors_of(pid)), PATIENCE):  # type: ignore[misc]
            raise RuntimeError(here.log()[-4000:])
        if number % 2:
            for pid in tree(victim.pid):
                kill(pid)
            victim.wait()
            consumers = [consumers[1], start()]
        else:
            kill(random.choice(serving_executors_of(victim.pid)))
        progress(f"kill {number + 1} of {kills}")


def _finishes(here: Scene, tasks: int, seconds: float) -> bool:
    return until(lambda: len(here.effects()) >= tasks, seconds, 0.1)


def _twice(began: Counter[int]) -> int:
    """Counts the tasks without ``acks_late`` that have begun more than once."""
    return sum(count > 1 for number, count in began.items() if number % 4)
