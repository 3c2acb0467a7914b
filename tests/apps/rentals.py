"""An async flow that catches the failure of a step. On RabbitMQ its checkpoints are kept in an SQLite file."""

import os

from postroom import AsyncRun, StepFailed, flow

if os.environ["POSTROOM_BROKER"].startswith("amqp"):
    from sqlalchemy import create_engine
    from sqlalchemy.pool import NullPool

    from postroom.sqlalchemy import bind

    bind(create_engine(f"sqlite:///{os.environ['STAGE_FOLDER']}/application.db", poolclass=NullPool))


async def book() -> None:
    raise ConnectionError("no courier")


async def refund() -> None: ...


@flow("rentals")
async def rent(run: AsyncRun, order: int) -> None:
    try:
        await run.options(max_attempts=1).step(book)
    except StepFailed:
        await run.step(refund)
