"""The arguments of ``enqueue`` are checked against the signature of the job."""

from postroom import event_status, job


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
    send_invite.with_options(delay="soon")  # refused
    send_invite.with_options(delay=60).enqueue(user_id="7")  # refused
    await export.aenqueue(1, True)  # refused
    await export.with_options(urgent=True).aenqueue(team="1")  # refused
