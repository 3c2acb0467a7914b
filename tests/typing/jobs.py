"""The arguments of ``enqueue`` are checked against the signature of the job."""

import asyncio
from typing import assert_type

from postroom import Job, JobStatus, RunningJob, current_job, event_status, job


@job
def send_invite(user_id: int, language: str = "en") -> bool:
    return bool(user_id and language)


@job("exports", max_attempts=3, timeout=60, order_by=lambda arguments: str(arguments["team"]))
async def export(team: int, *, full: bool = False) -> int:
    return team + full


@job(max_attempts="3")  # refused
def wrong_option() -> None: ...


async def calls() -> None:
    event_id: str = send_invite.enqueue(7)
    send_invite.enqueue(user_id=7, language="de")
    send_invite.with_options(delay=60, urgent=True).enqueue(7)
    sent: bool = send_invite(7)
    rows: int = await export(1, full=True)
    await export.aenqueue(team=1)
    print(sent, rows, event_status(export.queue, event_id))

    send_invite.enqueue()  # refused
    send_invite.enqueue("7")  # refused
    send_invite.enqueue(7, langauge="de")  # refused
    send_invite.with_options(delay=b"soon")  # refused
    send_invite.with_options(delay=60).enqueue(user_id="7")  # refused
    await export.aenqueue(1, True)  # refused
    await export.with_options(urgent=True).aenqueue(team="1")  # refused


async def results(event_id: str) -> None:
    assert_type(send_invite.result(event_id, timeout=5), bool)
    assert_type(await send_invite.aresult(event_id), bool)
    assert_type(export.result(event_id), int)
    assert_type(await export.aresult(event_id, timeout=5), int)
    assert_type(await asyncio.create_task(export.aresult(event_id)), int)
    assert_type(export.status(event_id), JobStatus)
    assert_type(await export.acancel(event_id, running=True), bool | None)
    assert_type(export.status(job_id=event_id), JobStatus)
    assert_type(export.result(job_id=event_id), int)
    assert_type(current_job(), RunningJob)
    send_invite.with_options(job_id="invite-7").enqueue(7)
    declared: Job[..., bool] = send_invite
    print(declared, event_status(export, event_id))

    send_invite.result(7)  # refused
    send_invite.with_options(job_id=7)  # refused
    send_invite.result(event_id, timeout=b"soon")  # refused
    export.result(event_id).upper()  # refused
