"""Type-checking samples for progress, status and figures. Exactly the marked lines must fail."""

from decimal import Decimal

from postroom import Queue, aevent_status, assign_queue, current_event, event_status, queue_figures

exports = Queue("exports", int)


@assign_queue(exports, keep_results=86400)
def export(customer: int) -> str:
    current_event().progress()
    current_event().progress(3)
    current_event().progress(Decimal(3), total=10.5, text="page 3")
    current_event().progress("many")  # refused
    return "export.csv"


@assign_queue("letters", keep_results=b"a day")  # refused
def write_letter(event: str) -> None:
    print(event)


async def look(event_id: str) -> float:
    status = event_status(exports, event_id)
    if status.state == "done":
        print(status.result["file"], status.error.upper())
    if status.progress is not None and status.progress.fraction is not None:
        return status.progress.fraction + 1
    event_status(exports, 7)  # refused
    event_status(event_id)  # refused
    (await aevent_status("exports", event_id)).state = "done"  # refused
    return queue_figures(exports, "letters")["exports"].ready + 0.5
