"""Jobs and flows before and after a deploy that renames or moves each of them. ``DEPLOYED`` selects the release."""

import os

from sqlalchemy import create_engine

from postroom import AsyncRun, Queue, Run, Schedules, current_job, flow, job
from postroom.sqlalchemy import bind

from .acts import folder, note

engine = create_engine(f"sqlite:///{folder()}/application.db")
bind(engine)

IS_DEPLOYED = bool(os.environ.get("DEPLOYED"))
partner = Queue("partner", rate="100/s")
schedules = Schedules()


def work(n: int) -> int:
    note("end", n=n, id=current_job().id, is_deployed=IS_DEPLOYED)
    return n


async def work_async(n: int) -> int:
    return work(n)


def declare(function, before, after):
    options = dict(after if IS_DEPLOYED else before)
    return job(options.pop("name"), keep_results=600, **options)(function)


KEYS = {"limit": 1, "limit_by": "n"}
JOBS = {
    "renamed": declare(work_async, {"name": "invoice", **KEYS}, {"name": "bill", "formerly": "invoice", **KEYS}),
    "moved in": declare(work, {"name": "enter", **KEYS}, {"name": "enter", "queue": partner}),
    "moved out": declare(work, {"name": "leave", "queue": partner}, {"name": "leave", "formerly": "partner/leave"}),
    "renamed within": declare(
        work, {"name": "ask", "queue": partner}, {"name": "query", "queue": partner, "formerly": "ask"}
    ),
    "last to leave": declare(work, {"name": "last", "queue": "gone"}, {"name": "last", "formerly": "gone/last"}),
}
charge = declare(work, {"name": "debit", "once": True}, {"name": "charge", "once": True, "formerly": "debit"})

if IS_DEPLOYED:

    @job(formerly="add_up", group="held")
    def count(n: int) -> int:
        return work(n)

    @job(formerly="prepare")
    def set_up(n: int) -> int:
        return work(n)

    first_step = set_up

else:

    @job(group="held")
    def add_up(n: int) -> int:
        return work(n)

    @job
    def prepare(n: int) -> int:
        return work(n)

    count, first_step = add_up, prepare


@flow(**({"name": "close", "formerly": "month_end"} if IS_DEPLOYED else {"name": "month_end"}))
def books(run: Run, n: int) -> int:
    run.step(first_step, n)
    return sum(run.each(count, [n + 1, n + 2])) + run.wait_for("approved")


@flow(**({"name": "review", "formerly": "audit"} if IS_DEPLOYED else {"name": "audit"}))
async def approval(run: AsyncRun) -> int:
    return await run.wait_for("approved")
