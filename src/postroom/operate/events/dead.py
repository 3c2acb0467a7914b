"""Lists, shows, requeues and drops dead letters.

A *chooser* selects letters. ``progress`` is called with the number of letters read so far.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from fnmatch import fnmatchcase
from functools import partial
from hashlib import sha256
from typing import Final

from msgspec import Struct

from postroom.base.policy.error_groups import signature
from postroom.base.text.matching import Value
from postroom.base.wire import headers as h
from postroom.base.wire.codec import BadBody, parse_exactly
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.letter import Letter, letter
from postroom.base.wire.message import Message
from postroom.brokers.base import Broker
from postroom.brokers.interface.dead_letters import SweepAction
from postroom.brokers.interface.inspection import MissingQueue
from postroom.core.publish.messages import PublishOptions
from postroom.core.publish.publish import publish_json
from postroom.core.queues import registry
from postroom.errors import BrokerError, PostroomError, WrongPayload
from postroom.extensions.flows.store import FlowStore
from postroom.extensions.results.results import find_results
from postroom.operate.queue_names import known_queues

from .abbreviations import abbreviates, names_another_event
from .contents import event_fingerprint

LetterChooser = Callable[[Message], bool]
Progress = Callable[[int], None]

MAX_COPIES: Final = 5
"""Letters with the same id that are shown."""
MAX_LISTED: Final = 100
"""Letters of a group whose ids are kept."""
PREVIEW_SIZE: Final = 300


class _AmongIds(Struct, frozen=True):
    """A chooser that selects only letters with these ids, so that the others need not be read."""

    ids: frozenset[str]
    choose: LetterChooser

    def __call__(self, message: Message) -> bool:
        return message.id in self.ids and self.choose(message)


def choose_dead_letters(
    *,
    ids: Iterable[str] | None = None,
    name: str | None = None,
    error: str | None = None,
    payload: str | None = None,
    whole: bool = False,
    group: str | None = None,
    until: float | None = None,
) -> LetterChooser:
    """Returns a chooser of the letters that meet all given conditions, and of all letters if there is none.

    ``name`` may contain ``*``. ``error`` and ``payload`` are texts that they contain; with ``whole``, the latter must
    be a whole value. ``group`` is an ``error_group_id``, and ``until`` the latest time at which they have died."""
    choosers: list[LetterChooser] = []
    if until is not None:
        choosers.append(lambda message: (h.moment(message.headers, h.DIED) or 0.0) <= until)
    if name is not None:
        choosers.append(lambda message: fnmatchcase(h.name_of(message.headers), name))
    if error is not None:
        choosers.append(_with_error(error))
    if payload is not None:
        choosers.append(_with_payload(payload, whole))
    if group is not None:
        choosers.append(_in_group(group))

    def meets_all(message: Message) -> bool:
        return all(choose(message) for choose in choosers)

    return meets_all if ids is None else _AmongIds(frozenset(ids), meets_all)


def with_id(*ids: str) -> LetterChooser:
    return choose_dead_letters(ids=ids)


def _with_error(text: str) -> LetterChooser:
    """Returns a chooser of the letters whose reason or last error contains ``text``, ignoring case."""
    wanted = text.casefold()

    def choose(message: Message) -> bool:
        errors = f"{h.text(message.headers, h.REASON)}\n{h.text(message.headers, h.LAST_ERROR)}"
        return wanted in errors.casefold()

    return choose


def _in_group(error: str) -> LetterChooser:
    """Returns a chooser of the letters whose ``error_group_id`` is ``error``."""
    return lambda message: (
        error_group_id(h.text(message.headers, h.REASON), h.name_of(message.headers), h.step_of(message.headers))
        == error
    )


def _with_payload(text: str, whole: bool) -> LetterChooser:
    """Returns a chooser of the letters whose payload contains ``text``, ignoring case. If ``whole`` is set or the
    text is an email address, it must be a whole value of the JSON."""
    value = Value(text)
    if whole or value.is_address:
        return lambda message: value.in_json(message.body)
    wanted = text.casefold()
    return lambda message: wanted in message.body.decode(errors="replace").casefold()


def dead_letter_details(message: Message) -> Letter:
    """Returns why and when an event became a dead letter."""
    return letter(message, message.headers)


def find_dead_letters(
    broker: Broker, queue: str, beginnings: Sequence[str], progress: Progress
) -> dict[str, list[Message]]:
    """Returns the letters with these ids, by id: several if there are copies. The beginning of an id is enough if it
    is unique.

    Raises PostroomError if a beginning fits no letter, or several."""
    found: dict[str, dict[str, list[Message]]] = {beginning: {} for beginning in beginnings}

    def look(_: str, message: Message) -> None:
        for beginning, by_id in found.items():
            # Two ids are enough to know that the beginning is not unique. A complete id always counts.
            if message.id == beginning or (
                abbreviates(beginning, message.id) and (len(by_id) < 2 or message.id in by_id)
            ):
                copies = by_id.setdefault(message.id, [])
                if len(copies) < MAX_COPIES:
                    copies.append(message)

    if broker.shows_events:
        sweep(broker, [queue], look, progress, beginnings)
    if not all(beginning in by_id for beginning, by_id in found.items()):
        found = {beginning: {} for beginning in beginnings}
        sweep(broker, [queue], look, progress)
    letters = {}
    for beginning, by_id in found.items():
        if not by_id:
            raise PostroomError(
                f"queue {queue!r} has no dead letter whose id begins with {beginning!r}; "
                f"see: postroom dead list {queue}"
            )
        if beginning not in by_id and len(by_id) > 1:
            raise PostroomError(
                f"several dead letters of queue {queue!r} begin with {beginning!r}, "
                f"{' and '.join(sorted(by_id))} among them: give more of the id"
            )
        id = beginning if beginning in by_id else next(iter(by_id))
        if id != beginning and names_another_event(broker, queue, beginning, id):
            raise PostroomError(
                f"job {beginning!r} of queue {queue!r} is not a dead letter; if you mean {id!r}, give more of its id"
            )
        letters[id] = by_id[id]
    return letters


def list_dead_letters(
    broker: Broker, queue: str, choose: LetterChooser, limit: int, progress: Progress
) -> tuple[list[Letter], int]:
    """Returns the latest ``limit`` of the chosen letters, oldest first, and the number of all chosen letters."""
    letters: deque[Letter] = deque(maxlen=limit)
    count = 0

    def look(_: str, message: Message) -> None:
        nonlocal count
        if choose(message):
            count += 1
            letters.append(dead_letter_details(message))

    sweep(broker, [queue], look, progress)
    return list(letters), count


class LetterGroup(Struct):
    """Letters of one queue with the same name and error. ``error``: its id. ``latest``: the letter that died last.
    ``died``: the latest 100, oldest first, each as its id, when it died, and the beginning of its payload."""

    queue: str
    error: str
    count: int
    latest: Letter
    died: deque[tuple[str, float | None, bytes]]


def group_dead_letters(
    broker: Broker, queues: Iterable[str], choose: LetterChooser, progress: Progress
) -> list[LetterGroup]:
    """Returns the chosen letters grouped by queue, name and error. A queue's groups are in the order of their latest
    letters, oldest first."""
    found: dict[tuple[str, str], LetterGroup] = {}

    def look(queue: str, message: Message) -> None:
        if choose(message):
            latest = dead_letter_details(message)
            key = queue, error_group_id(latest.reason, latest.name, latest.step)
            group = found.pop(key, None) or LetterGroup(*key, 0, latest, deque(maxlen=MAX_LISTED))
            found[key] = group
            group.count += 1
            group.latest = latest
            group.died.append((latest.id, latest.died, message.body[:PREVIEW_SIZE]))

    sweep(broker, queues, look, progress)
    return list(found.values())


def pin_dead_letters(
    broker: Broker, queues: Iterable[str], choose: LetterChooser, progress: Progress
) -> tuple[LetterChooser, int]:
    """Returns a chooser of exactly the letters that ``choose`` selects now, and their number. Raises BrokerError."""
    marks: Counter[bytes] = Counter()

    def look(_: str, message: Message) -> None:
        if choose(message):
            marks[event_fingerprint("", message)] += 1

    sweep(broker, queues, look, progress)
    return lambda message: event_fingerprint("", message) in marks and choose(message), marks.total()


def queues_with_dead_letters(broker: Broker) -> list[str]:
    """Returns the queues that have dead letters. Raises PostroomError if no queue is known."""
    names = known_queues(broker)
    if not names:
        raise PostroomError("which queues? Name one, or the application with --app MODULE (or POSTROOM_APP)")
    queues = []
    for queue, figures in broker.all_figures(names).items():
        if isinstance(figures, BrokerError):
            if not isinstance(figures, MissingQueue):
                raise figures
        elif figures.dead:
            queues.append(queue)
    return queues


def error_group_id(reason: str, name: str = "", step: str = "") -> str:
    """Returns a hash of an event's name and the ``error_groups.signature`` of its reason and step, by which dead
    letters are grouped."""
    return sha256((name + signature(reason, step)).encode(errors="replace")).hexdigest()[:16]


def is_editable(queue: str, letter: Message) -> bool:
    """Returns whether a dead letter's payload may be replaced. That of a flow, a step or a signal may not: the new
    event would have a new id, so a flow would repeat its finished steps, or never get the result."""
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
    own = {name: value for name, value in letter.headers.items() if not name.startswith(h.PREFIX)}
    name = h.name_of(letter.headers) or None
    options = PublishOptions(priority=h.priority(letter.headers), name=name, headers=own, outbox=False)
    event = publish_json(registry.find_route_of_event(queue, letter.headers), data, options, letter.headers)
    drop_dead_letters(broker, [queue], with_id(letter.id))
    return event


def requeue_dead_letters(
    broker: Broker, queues: Iterable[str], choose: LetterChooser, progress: Progress = lambda _: None
) -> int:
    """Requeues the chosen letters of these queues, and returns how many. Raises BrokerError."""
    return apply_to_dead_letters(broker, queues, choose, SweepAction.REQUEUE, progress)


def drop_dead_letters(
    broker: Broker, queues: Iterable[str], choose: LetterChooser, progress: Progress = lambda _: None
) -> int:
    """Deletes the chosen letters of these queues, and returns how many. Raises BrokerError."""
    return apply_to_dead_letters(broker, queues, choose, SweepAction.DROP, progress)


def apply_to_dead_letters(
    broker: Broker, queues: Iterable[str], choose: LetterChooser, action: SweepAction, progress: Progress
) -> int:
    """Requeues or drops the chosen letters of these queues. Returns how many. Raises BrokerError."""
    ids = choose.ids if isinstance(choose, _AmongIds) else None
    return sweep(broker, queues, lambda _, message: action if choose(message) else None, progress, ids)[action]


def sweep(
    broker: Broker,
    queues: Iterable[str],
    judge: Callable[[str, Message], SweepAction | None],
    progress: Progress,
    ids: Collection[str] | None = None,
) -> Counter[SweepAction]:
    """Calls ``judge`` with each dead letter of these queues, or only with those that have one of the ``ids``, and
    applies the action that it returns; None keeps the letter. A dead flow is forgotten when its letter is dropped,
    and a child flow is cancelled. Returns how many letters got each action. Raises BrokerError."""
    counts: Counter[SweepAction] = Counter()
    seen = 0

    def judged(queue: str, dropped: list[str] | None, children: list[Message], message: Message) -> SweepAction:
        nonlocal seen
        seen += 1
        if seen % 100 == 0:
            progress(seen)
        action = judge(queue, message) or SweepAction.KEEP
        if action is SweepAction.DROP and dropped is not None:
            dropped.append(message.id)
            if h.STEP in message.headers:
                children.append(message)
        return action

    for queue in queues:
        stored = find_results(broker, queue)
        flows = stored is not None and stored.has_any()
        dropped: list[str] = []
        children: list[Message] = []
        decide = partial(judged, queue, dropped if flows else None, children)
        counts.update(
            broker.sweep_dead(queue, decide) if ids is None else broker.sweep_dead_by_id(queue, ids, decide)
        )
        cancelled = {child.id for child in children if FlowStore(queue, broker).cancel_dead_child(child)}
        if stored is not None:
            stored.forget_dead([event_id for event_id in dropped if event_id not in cancelled])
    return counts
