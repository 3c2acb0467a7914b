"""Describes what a search cannot see: the outboxes, and the periods that the history lacks."""

from typing import Final

from postroom.base.formatting import format_time, pluralize
from postroom.core.history.attempt import Gap

from .outbox import read_outboxes

MAX_GAPS: Final = 4
MAX_NAMED_QUEUES: Final = 3


def outbox_gaps(queue: str = "") -> list[str]:
    """Returns a sentence for each outbox that cannot be read or that holds events of ``queue``, by default of any
    queue."""
    gaps = []
    for outbox in read_outboxes():
        count = sum(backlog.depth for name, backlog in outbox.waiting.items() if queue in ("", name))
        if count:
            gaps.append(
                f"The outbox of {outbox.name} was not searched. It holds {pluralize(count, 'job')} that the broker "
                "has not received yet."
            )
        elif outbox.error and not outbox.make:
            gaps.append(
                f"Jobs may wait in the outbox of {outbox.name}, which cannot be read. Run postroom doctor to see why."
            )
    return gaps


def describe_gaps(gaps: list[Gap]) -> list[str]:
    """Returns sentences about the first of these gaps, the last ``MAX_GAPS``, and the number of the others."""
    omitted_count = len(gaps) - MAX_GAPS - 1
    if omitted_count > 0:
        gaps = [gaps[0], *gaps[-MAX_GAPS:]]
    sentences = [_describe_gap(gap) for gap in gaps]
    if omitted_count > 0:
        sentences.append(f"The history has {pluralize(omitted_count, 'more gap')}.")
    return list(dict.fromkeys(sentences))


def _describe_gap(gap: Gap) -> str:
    if gap.kind == "pending":
        return "Jobs that ended in the last few seconds may not be recorded yet."
    end = format_time(gap.until, zone=True)
    if gap.since > 0 and gap.kind != "before":
        scope = f"between {format_time(gap.since, zone=True)} and {end}"
    else:
        scope = f"before {end}"
    if gap.queues:
        scope = f"in {abbreviate_queues(sorted(gap.queues))} {scope}"
    return f"Jobs that ended {scope} may be missing, because {gap.reason}."


def abbreviate_queues(queues: list[str]) -> str:
    """Names the first few queues, and counts the others."""
    text = ", ".join(queues[:MAX_NAMED_QUEUES])
    if len(queues) > MAX_NAMED_QUEUES:
        text += f" and {pluralize(len(queues) - MAX_NAMED_QUEUES, 'more queue')}"
    return text
