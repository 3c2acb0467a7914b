"""The job in Postroom's own APIs."""

import asyncio

from postroom import Run, assign_queue, flow, job

from . import OPTIONS, PLAN, begin, finish

if PLAN.api == "job":

    @job(**OPTIONS)
    def work(number: int, tenant: int, seconds: float) -> None:
        begin(number)
        finish(number, seconds)

elif PLAN.api == "async":

    @job(**OPTIONS)
    async def work(number: int, tenant: int, seconds: float) -> None:
        begin(number)
        await asyncio.sleep(seconds)
        finish(number)

elif PLAN.api == "flow":

    @flow("work", **OPTIONS)
    def work(run: Run, number: int, tenant: int, seconds: float) -> None:
        run.step(begin, number, seconds / 2)
        run.step(finish, number, seconds / 2)

elif PLAN.api == "process_queue":

    @assign_queue("work", timeout=300, concurrency=PLAN.slots)
    def work(event: dict) -> None:
        begin(event["number"])
        finish(event["number"], event["seconds"])
