"""The handlers, jobs and flows. Most of them note their argument, so that it names the effect."""

import functools
import logging
from collections.abc import Callable

from postroom import Bury, Queue, Retry, Tick, assign_queue, current_event

from . import FOLDER, HAS_TABLES, RELEASE, note

REPAIRED = FOLDER / "repaired"
"""The handlers ``die``, ``fail_at_first`` and ``limit`` succeed once this file exists."""
HOUR = 3600

limited = Queue("limited", dict[str, str], limit=1, limit_by="key")


@assign_queue("plain")
def plain(effect: str) -> None:
    note(effect)


@assign_queue("paused")
def paused(effect: str) -> None:
    note(effect)


@assign_queue("once", once=True)
def once(effect: str) -> None:
    note(effect)


@assign_queue(Queue("retrying", str, backoff=HOUR))
def fail_at_first(name: str) -> None:
    if current_event().attempt > 1 and not REPAIRED.exists():
        raise Retry("the random backoff was too short", after=HOUR)
    note(f"{name} {current_event().attempt}")
    if current_event().attempt == 1:
        raise ConnectionError("the first attempt is meant to fail")


@assign_queue("dying")
def die(effect: str) -> None:
    if not REPAIRED.exists():
        note("burial")
        raise Bury("it is meant to die")
    note(effect)


@assign_queue(Queue("ordered", dict[str, int], order_by="key"))
def ordered(event: dict[str, int]) -> None:
    note(str(event["number"]), "ordered")


@assign_queue(Queue("unique", dict[str, str], unique_by="key"))
def unique(event: dict[str, str]) -> None:
    note(event["effect"])


@assign_queue(limited)
def limit(event: dict[str, str]) -> None:
    if event["effect"] == "cause of the hold" and not REPAIRED.exists():
        raise Retry("it is meant to hold its key", after=HOUR, hold=True)
    note(event["effect"])


@assign_queue("ticks", every="1s", missed="all")
def tick(tick: Tick) -> None:
    note(str(round(tick.due.timestamp())), "ticks")


if RELEASE >= 2:
    from postroom import Run, flow

    @assign_queue("kept", keep_results=HOUR)
    def kept(result: str) -> str:
        return result

    @flow("sales")
    def sell(run: Run, order: int) -> None:
        run.step(note, "first step")
        run.each(note, ["parallel step 1", "parallel step 2"])
        run.step(note, run.wait_for("paid", timeout=HOUR))

    @flow("naps")
    def nap(run: Run, seconds: int) -> None:
        run.step(note, "step before the sleep")
        run.sleep(seconds)
        run.step(note, "step after the sleep")


if RELEASE >= 3:
    from postroom import job

    @job
    def call(effect: str) -> None:
        note(effect)

    @job(keep_details=True)
    def detailed(effect: str) -> None:
        logging.getLogger(__name__).warning("kept log")
        note(effect)


if RELEASE >= 4:

    @job(queue="shared")
    def share(effect: str) -> None:
        note(effect)


if RELEASE >= 5:
    from postroom import Schedules, Secret, write_output

    schedules = Schedules()

    def needs_positions(function: Callable[[str], None]) -> Callable[[str], None]:
        """Takes no keywords, so that ``enqueue`` adds the header with the call's details."""

        @functools.wraps(function)
        def wrapper(*args: str) -> None:
            note(args[0])
            function(*args)

        return wrapper

    @job
    @needs_positions
    def decorated(effect: str) -> None:
        pass

    @job
    def reveal(token: Secret) -> None:
        note(token.get_secret_value())

    @job(keep_results=HOUR)
    def answer() -> None:
        write_output("out")
        write_output("put")


if RELEASE >= 5 and HAS_TABLES:

    @job(fair_by="effect")
    def fair(effect: str) -> None:
        note(effect)
