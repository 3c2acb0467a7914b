"""Lists, shows, requeues and drops dead letters.

Users select letters with a ``SearchQuery`` that lists its ``queues``. Unlike a search, these functions have no
deadline: they read every letter, or raise BrokerError. ``progress`` is called with the number of letters read so far.
"""

import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from msgspec import Struct, structs

from postroom.base.text.shell import shell_command
from postroom.base.wire import headers as h
from postroom.base.wire.codec import BadBody, parse_exactly
from postroom.base.wire.encryption import masked_json
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.hidden_arguments import without_hidden_arguments
from postroom.base.wire.letter import Letter, letter
from postroom.base.wire.message import Message
from postroom.base.wire.states import Outcome
from postroom.base.wire.tenants import NO_TENANT
from postroom.brokers.base import Broker
from postroom.brokers.interface.dead_letters import SweepAction as SweepAction
from postroom.core.history.attempt import RecordedAttempt, storable_tenant
from postroom.core.history.store import store_of
from postroom.core.publish.messages import PublishOptions, content_of_json, refuse_nan_decimal
from postroom.core.queues import registry
from postroom.core.queues.deleted_events import MAX_REPORTED
from postroom.errors import PostroomError, WrongPayload
from postroom.extensions.flows.store import FlowStore
from postroom.extensions.results.flow_rows import FlowRows
from postroom.extensions.results.results import find_results
from postroom.operate.queue_names import existing_figures, known_queues

from .abbreviations import abbreviates, resolve_id
from .changed_jobs import ChangedJobs
from .job_filter import JobFilter, error_group_id
from .on_behalf import message_on_behalf, publish_on_behalf
from .query import SearchQuery

LetterChooser = Callable[[Message], bool]
"""Says whether a letter is to be changed."""
Progress = Callable[[int], None]
Describer = Callable[[str, Message], RecordedAttempt]
"""Returns the history's record for a letter that leaves a queue."""

LETTER_DROPPED: Final = "its dead letter was dropped"
REPLACED_BY: Final = "it was replaced by the edited job "
"""Precedes the new id in the last attempt of a dead letter that was edited and requeued."""
MAX_COPIES: Final = 5
"""How many letters with the same id are shown."""
MAX_CANDIDATES: Final = 20
"""How many of the ids that begin with a prefix are collected."""
MAX_LISTED: Final = 100
"""How many letters of a group are listed."""
PREVIEW_SIZE: Final = 300
PROGRESS_STEP: Final = 100
"""Progress is reported after so many letters."""


def dead_letter_details(message: Message) -> Letter:
    """Returns why and when an event became a dead letter."""
    return letter(message, message.headers)


def find_dead_letters(
    broker: Broker, queue: str, prefixes: Sequence[str], progress: Progress
) -> dict[str, list[Message]]:
    """Returns the letters with these ids, by id: several if there are copies. The beginning of an id is enough if it
    is unique.

    Raises PostroomError if a beginning fits no letter or several, or leaves out the tenant."""
    candidates: dict[str, dict[str, list[Message]]] = {prefix: {} for prefix in prefixes}

    def collect(_: str, message: Message) -> None:
        for prefix, copies_by_id in candidates.items():
            if _is_candidate(prefix, message.id, copies_by_id):
                copies = copies_by_id.setdefault(message.id, [])
                if len(copies) < MAX_COPIES:
                    copies.append(message)

    if broker.shows_events:  # Whole ids are found without reading all letters.
        sweep(broker, [queue], collect, progress, prefixes)
    if not all(prefix in copies_by_id for prefix, copies_by_id in candidates.items()):
        candidates = {prefix: {} for prefix in prefixes}
        sweep(broker, [queue], collect, progress)
    letters = {}
    for prefix, copies_by_id in candidates.items():
        key = resolve_id(broker, prefix, [(queue, event_id) for event_id in copies_by_id])
        if key is None:
            command = shell_command(t"postroom dead list {queue}")
            raise PostroomError(
                f"queue {queue!r} has no dead letter with the id {prefix!r}. To list them, run: {command}"
            )
        _, event_id = key
        letters[event_id] = copies_by_id[event_id]
    return letters


def _is_candidate(prefix: str, event_id: str, candidate_ids: Collection[str]) -> bool:
    if event_id == prefix or event_id in candidate_ids:
        return True
    return len(candidate_ids) < MAX_CANDIDATES and abbreviates(prefix, event_id)


def list_dead_letters(broker: Broker, query: SearchQuery, limit: int, progress: Progress) -> tuple[list[Letter], int]:
    """Returns the latest ``limit`` of the matching letters, oldest first, and the number of all matching letters."""
    job_filter = JobFilter(query)
    letters: deque[Letter] = deque(maxlen=limit)
    count = 0

    def collect(_: str, message: Message) -> None:
        nonlocal count
        if job_filter.accepts_letter(message):
            count += 1
            letters.append(dead_letter_details(message))

    sweep(broker, query.queues, collect, progress)
    return list(letters), count


class LetterPreview(NamedTuple):
    """A dead letter in a list, with only the beginning of its payload."""

    id: str
    died: float | None
    body: bytes
    tenant: str


class LetterGroup(Struct):
    """The dead letters of one queue that have the same name and error.

    Attributes:
        error: Their ``error_group_id``.
        latest: The letter that died last.
        died: The latest ``MAX_LISTED`` letters, oldest first.
    """

    queue: str
    error: str
    count: int
    latest: Letter
    died: deque[LetterPreview]


def group_dead_letters(broker: Broker, query: SearchQuery, progress: Progress) -> list[LetterGroup]:
    """Returns the matching letters grouped by queue, name and error. A queue's groups are in the order of their
    latest letters, oldest first."""
    job_filter = JobFilter(query)
    groups: dict[tuple[str, str], LetterGroup] = {}

    def collect(queue: str, message: Message) -> None:
        if job_filter.accepts_letter(message):
            latest = dead_letter_details(message)
            group_id = error_group_id(latest.reason, latest.name, latest.step)
            group = groups.pop((queue, group_id), None)  # Inserting it again moves it to the end.
            if group is None:
                group = LetterGroup(queue, error=group_id, count=0, latest=latest, died=deque(maxlen=MAX_LISTED))
            groups[queue, group_id] = group
            group.count += 1
            group.latest = latest
            body = masked_json(message.body)[:PREVIEW_SIZE]
            group.died.append(LetterPreview(latest.id, latest.died, body, latest.tenant))

    sweep(broker, query.queues, collect, progress)
    return list(groups.values())


def queues_with_dead_letters(broker: Broker) -> list[str]:
    """Returns the queues that have dead letters. Raises PostroomError if no queue is known."""
    names = known_queues(broker)
    if not names:
        raise PostroomError("which queues? Name one, or the application with --app MODULE (or POSTROOM_APP)")
    return [queue for queue, figures in existing_figures(broker, names).items() if figures.dead]


def is_editable(queue: str, letter: Message) -> bool:
    """Returns whether a dead letter's payload may be replaced. That of a flow, a step or a signal may not: the new
    event would have a new id, so a flow would repeat its finished steps, or never get the result. Nor may one
    with hidden arguments."""
    if without_hidden_arguments(letter.body) != letter.body:
        return False
    assignment = registry.find_assignment(queue)
    return h.STEP not in letter.headers and (assignment is None or assignment.role is QueueRole.JOB)


def replace_dead_letter(broker: Broker, queue: str, letter: Message, payload: str) -> str:
    """Publishes a dead letter's event with another payload, as JSON, and drops the letter when that is confirmed.
    Returns the id of the new event.

    Raises WrongPayload if the payload does not fit the queue, UnknownQueue, NotPublished and PublishUnknown. Then the
    letter stays. It also stays, and PostroomError is raised, unless it ``is_editable``."""
    if not is_editable(queue, letter):
        raise PostroomError(
            f"{queue} {letter.id} belongs to a flow, which an edit would start again: requeue it as it is, or "
            "rewind the flow"
        )
    try:
        data = parse_exactly(payload.encode())
    except BadBody as error:
        raise WrongPayload(f"this is not JSON: {error}") from error
    route = registry.find_route_of_event(queue, letter.headers)
    options = PublishOptions(priority=h.priority(letter.headers), name=h.name_of(letter.headers) or None)
    content = content_of_json(route, data, letter.headers)
    refuse_nan_decimal(route, data, content)
    message = message_on_behalf(route, content, options, letter.headers)
    publish_on_behalf(route, message, options, letter.headers)
    describe = partial(_describe_replacement, message.id)
    sweep(broker, [queue], lambda *_: SweepAction.DROP, ids=[letter.id], describe=describe)
    return message.id


def find_replacement(attempts: Sequence[RecordedAttempt]) -> str:
    """Returns the id that ``replace_dead_letter`` has given to the event with these attempts, oldest first, or an
    empty string."""
    if not attempts or attempts[-1].final != Outcome.CANCELLED or not attempts[-1].error.startswith(REPLACED_BY):
        return ""
    return attempts[-1].error.removeprefix(REPLACED_BY)


def change_dead_letters(
    broker: Broker,
    query: SearchQuery,
    action: SweepAction,
    progress: Progress = lambda _: None,
    *,
    ids: Collection[str] | None = None,
) -> ChangedJobs:
    """Requeues or drops the matching letters, or only those of them that have one of the whole ``ids``."""
    return _change(broker, query.queues, JobFilter(query).accepts_letter, action, progress, ids)


def requeue_dead_letters(broker: Broker, queues: Iterable[str], choose: LetterChooser) -> int:
    """Requeues the chosen letters of these queues, and returns how many."""
    return _change(broker, queues, choose, SweepAction.REQUEUE).count


def drop_dead_letters(broker: Broker, queues: Iterable[str], choose: LetterChooser) -> int:
    """Deletes the chosen letters of these queues, and returns how many."""
    return _change(broker, queues, choose, SweepAction.DROP).count


def erase_dead_letters(broker: Broker, queue: str, choose: LetterChooser) -> int:
    """Deletes letters like ``drop_dead_letters``, but writes no tenant to the history."""
    return _change(broker, [queue], choose, SweepAction.DROP, describe=_describe_erasure).count


def count_dead_letters(broker: Broker, queue: str, choose: LetterChooser) -> int:
    """Returns how many letters of a queue are chosen."""
    count = 0

    def note(_: str, message: Message) -> None:
        nonlocal count
        if choose(message):
            count += 1

    sweep(broker, [queue], note)
    return count


def _change(
    broker: Broker,
    queues: Iterable[str],
    choose: LetterChooser,
    action: SweepAction,
    progress: Progress = lambda _: None,
    ids: Collection[str] | None = None,
    *,
    describe: Describer | None = None,
) -> ChangedJobs:
    """Requeues or drops the chosen letters of these queues, and records that in the history. ``describe`` replaces
    the usual record."""
    changed = ChangedJobs()

    def judge(_: str, message: Message) -> SweepAction | None:
        if not choose(message):
            return None
        changed.note(message.id)
        return action

    if describe is None:
        describe = _describe_drop if action is SweepAction.DROP else _describe_requeue
    changed.count = sweep(broker, queues, judge, progress, ids, describe)[action]
    return changed


def sweep(
    broker: Broker,
    queues: Iterable[str],
    judge: Callable[[str, Message], SweepAction | None],
    progress: Progress = lambda _: None,
    ids: Collection[str] | None = None,
    describe: Describer | None = None,
) -> Counter[SweepAction]:
    """Calls ``judge`` with each dead letter of these queues, or only with those that have one of the ``ids``, and
    applies the action that it returns; None keeps the letter. A dead flow is forgotten when its letter is dropped,
    and a child flow is cancelled. With ``describe``, the history gets a record of each letter that is not kept.
    Returns how many letters got each action. Raises BrokerError."""
    counts: Counter[SweepAction] = Counter()
    letters_read = 0

    def decide(queue: str, message: Message) -> SweepAction:
        nonlocal letters_read
        letters_read += 1
        if letters_read % PROGRESS_STEP == 0:
            progress(letters_read)
        return judge(queue, message) or SweepAction.KEEP

    for queue in queues:
        counts.update(_sweep_queue(broker, queue, partial(decide, queue), ids, describe))
    return counts


def _sweep_queue(
    broker: Broker,
    queue: str,
    decide: Callable[[Message], SweepAction],
    ids: Collection[str] | None,
    describe: Describer | None,
) -> Mapping[SweepAction, int]:
    """Sweeps one queue, records its changes in the history, and cleans up after the flows whose letters were
    dropped."""
    results = find_results(broker, queue)
    may_have_flows = results is not None and results.has_any()
    dropped_ids: list[str] = []
    children: list[Message] = []
    records: list[RecordedAttempt] = []

    def decide_and_record(message: Message) -> SweepAction:
        action = decide(message)
        if describe is not None and action is not SweepAction.KEEP and len(records) < MAX_REPORTED:
            records.append(describe(queue, message))
        if action is SweepAction.DROP and may_have_flows:
            dropped_ids.append(message.id)
            if h.STEP in message.headers:
                children.append(message)
        return action

    if ids is None:
        counts = broker.sweep_dead(queue, decide_and_record)
    else:
        counts = broker.sweep_dead_by_id(queue, ids, decide_and_record)
    if records:
        with suppress(PostroomError):  # The letters are gone anyway, and a search names what the history lacks.
            store_of(broker).add(records)
    cancelled_ids = set()
    for child in children:
        if FlowStore(queue, broker).cancel_dead_child(child):
            cancelled_ids.add(child.id)
    if results is not None:
        for flow_id in FlowRows.of(results).read_states(dropped_ids):
            FlowStore(queue, broker).give_way(flow_id)
        results.forget_dead([event_id for event_id in dropped_ids if event_id not in cancelled_ids])
    return counts


def _describe_requeue(queue: str, message: Message) -> RecordedAttempt:
    return _describe_change(queue, message, "retried")


def _describe_drop(queue: str, message: Message) -> RecordedAttempt:
    return structs.replace(_describe_change(queue, message, "dropped"), final=Outcome.DROPPED, error=LETTER_DROPPED)


def _describe_erasure(queue: str, message: Message) -> RecordedAttempt:
    return structs.replace(_describe_drop(queue, message), tenant=NO_TENANT)


def _describe_replacement(new_id: str, queue: str, message: Message) -> RecordedAttempt:
    return structs.replace(_describe_drop(queue, message), final=Outcome.CANCELLED, error=REPLACED_BY + new_id)


def _describe_change(queue: str, message: Message, outcome: str) -> RecordedAttempt:
    """Returns the record by which the history knows at once that the event is no longer dead."""
    attempt = RecordedAttempt(queue, message.id, time.time(), None, outcome, published=message.published)
    attempt.attempt = max(1, h.number(message.headers, h.ATTEMPTS))
    attempt.name = h.name_of(message.headers)
    attempt.tenant = storable_tenant(message.headers)
    attempt.parent_queue, attempt.parent_id = h.parent_of(message.headers)
    return attempt
