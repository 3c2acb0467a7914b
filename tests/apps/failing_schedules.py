"""Periodic work with a long backoff, which fails until the gate is open."""

from postroom import Queue, Run, Schedules, Tick, assign_queue, cron, flow, job

from .acts import folder, note

PERIOD = 60
BACKOFF = 3600

schedules = Schedules()


def call_partner(n: int = 0) -> None:
    if not (folder() / "gate").exists():
        note("failed", n=n)
        raise ConnectionError("the partner is down")
    note("succeeded", n=n)


@job(every=PERIOD, backoff=BACKOFF)
def by_interval() -> None:
    call_partner()


@job(every=cron("* * * * *", "Europe/Berlin"), backoff=BACKOFF)
def by_cron() -> None:
    call_partner()


@job(backoff=BACKOFF)
def at_run_time() -> None:
    call_partner()


@flow(every=PERIOD, backoff=BACKOFF)
def in_a_step(run: Run) -> None:
    run.sleep(1)
    run.step(call_partner)


@flow(every=PERIOD, backoff=BACKOFF)
def in_a_parallel_step(run: Run) -> None:
    run.all(call_partner, call_partner)


@assign_queue(Queue("each_time", Tick, backoff=BACKOFF), every=PERIOD, missed="all")
def each_time(tick: Tick) -> None:
    call_partner(int(tick.due.timestamp()) // PERIOD)
