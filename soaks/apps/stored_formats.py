"""Stores each format that release 0.5 has introduced. One release runs ``begin`` and ``leave``, and another
``finish``.

The first argument names the function to call, and the second is a tag for the names and ids of that round."""

import functools
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

from postroom import Run, Schedules, Secret, cron, flow, job, notify_flow, write_output

schedules = Schedules()


def note(effect: str) -> None:
    with Path(os.environ["SCENE_FOLDER"], "effects").open("a") as effects:
        effects.write(f"{effect}\n")


def needs_positions(function: Callable[[str], None]) -> Callable[[str], None]:
    """Takes no keywords, so that ``enqueue`` adds the header with the call's details."""

    @functools.wraps(function)
    def wrapper(*args: str) -> None:
        note(f"{args[0]} position")
        function(*args)

    return wrapper


@job
@needs_positions
def decorated(tag: str) -> None:
    pass


@job
def reveal(tag: str, token: Secret) -> None:
    note(f"{tag} {token.get_secret_value()}")


@job(order_by="tag")
def ordered(tag: str, number: int) -> None:
    note(f"{tag} ordered {number}")


@job(keep_results=3600)
def answer(tag: str) -> str:
    write_output("out")
    write_output("put")
    return "result"


@job
def report(tag: str) -> None:
    note(f"{tag} schedule")


@flow("sales")
def sell(run: Run, tag: str) -> None:
    run.step(note, f"{tag} first step")
    payment = run.wait_for("paid", timeout=3600)
    run.step(note, f"{tag} {payment}")


def begin(tag: str) -> None:
    """Needs a worker, which stores a schedule, a result with its output, and a flow's checkpoint."""
    schedules.set(tag, report, {"tag": tag}, every=cron("0 7 29 2 *", timezone="Europe/Berlin"))
    sell.with_options(event_id=f"sale-{tag}").enqueue(tag)
    answer.result(answer.with_options(event_id=f"answer-{tag}").enqueue(tag), timeout=60)
    while schedules.get(tag) is None:
        time.sleep(0.1)


def leave(tag: str) -> None:
    """Leaves jobs waiting, after the worker has stopped."""
    decorated.enqueue(tag)
    reveal.enqueue(tag, Secret("secret"))
    ordered.enqueue_many([(tag, 1), (tag, 2)])


def finish(tag: str) -> None:
    notify_flow(sell, f"sale-{tag}", "paid", "last step")
    schedules.run_now(tag)
    note(f"{tag} {answer.result(f'answer-{tag}', timeout=60)}")
    note(f"{tag} {''.join(chunk.value for chunk in answer.output(f'answer-{tag}'))}")


if __name__ == "__main__":
    {"begin": begin, "leave": leave, "finish": finish}[sys.argv[1]](sys.argv[2])
