"""Makes the messages of new events: their ids, and the headers for their options, their keys and their parent."""

import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, Final

from msgspec import Struct

from postroom.base.signals import NeedsNewerCode
from postroom.base.system import time_of_day
from postroom.base.system.durations import DURATION_FORMS, Duration, in_seconds
from postroom.base.wire import encryption
from postroom.base.wire import headers as h
from postroom.base.wire.codec import BadBody, parse, to_json
from postroom.base.wire.decimals import FINITE_NUMBER, has_typed_nan
from postroom.base.wire.flow_queues import QueueRole
from postroom.base.wire.message import (
    MAX_DELAY,
    Content,
    Header,
    Headers,
    Message,
    check_headers,
    check_id,
    id_for_job,
    new_id,
    new_ids,
)
from postroom.base.wire.plain_words import in_plain_words
from postroom.base.wire.stored_keys import add_tenant_to_unique_key, labelled_key
from postroom.base.wire.tenants import tenant_of
from postroom.core.queues import registry
from postroom.core.queues.assign import Assignment
from postroom.core.queues.queue import Route
from postroom.core.queues.roles import role_of
from postroom.core.runtime.attempt import running
from postroom.core.runtime.runtime import current
from postroom.core.runtime.tenant import context_headers
from postroom.errors import PostroomError, WrongPayload

from .cancelled_ids import take_cancelled
from .chosen_ids import Draft, give_id_to_tenant

typed_payload_checks: Final[dict[Any, Callable[[Any], None]]] = {}
"""For a type of payload, a function that warns of the mistakes in a typed one which the type itself allows."""


class PublishOptions(Struct, frozen=True, kw_only=True):
    """The options of ``queue_json_publish``, which describes them. They are validated when they are used."""

    delay: Duration = 0
    at: datetime | None = None
    expires: Duration | None = None
    urgent: bool = False
    priority: int | None = None
    timeout: Duration | None = None
    hard_timeout: Duration | None = None
    event_id: str | None = None
    replace: bool = False
    name: str | None = None
    headers: Mapping[str, Header] | None = None
    outbox: bool = True
    using: str | None = None
    connection: Any = None


NO_OPTIONS: Final = PublishOptions()


def message_of(route: Route[Any], content: Content, options: PublishOptions = NO_OPTIONS) -> Message:
    """Returns the message for a new event. An id in the options is completed when the message is sent. Raises
    WrongPayload for a wrong key, and PostroomError for an option."""
    message = plain_message_of(route, content, options)
    if options.event_id is None:
        return message
    return Draft(message.id, message.body, message.headers, message.published, partial(_complete, route, options))


def _complete(route: Route[Any], options: PublishOptions, message: Message) -> None:
    give_id_to_tenant(route.name, _job_of(route, message.headers), message)
    if take_cancelled(route.name, message.id) and _can_supersede(route):
        message.headers[h.SUPERSEDES] = True


def tenants_message_of(
    route: Route[Any], payload_for: Callable[[Headers], Any], options: PublishOptions, refusal: PostroomError | None
) -> Message:
    """Returns the message for a payload that depends on the tenant, such as one with an id in it. ``payload_for``
    gets headers that name the tenant. Middleware may still name another than the caller's. Unless it does, sending
    the message raises ``refusal``."""
    callers_headers = context_headers()

    def complete(message: Message) -> None:
        if tenant_of(message.headers) != tenant_of(callers_headers):
            message.body = route.content(payload_for(message.headers)).body
            _with_keys(route, message.body, message.headers)
        elif refusal is not None:
            raise refusal

    message = plain_message_of(route, route.content(payload_for(callers_headers)), options)
    return Draft(message.id, message.body, message.headers, message.published, complete)


def plain_message_of(route: Route[Any], content: Content, options: PublishOptions) -> Message:
    """Does what ``message_of`` does, but keeps the id in the options whatever the tenant is."""
    headers = context_headers() | content.headers | _headers_of(route, options)
    if route.knows_version and h.CALL not in headers:
        headers[h.VERSION] = route.version
    event_id = options.event_id
    if event_id is None:
        event_id = new_id()
    else:
        check_id(route.name, event_id)
    if job := _job_of(route, headers):
        event_id = id_for_job(job, event_id)
        check_id(route.name, event_id)
    published = time_of_day.now() if options.event_id is None else time_of_day.distinct_now()
    if options.replace:
        _check_replacement(route, options)
        headers[h.SUPERSEDES] = True
    headers = _with_parent(route, event_id, headers)
    if route.has_keys:
        headers = _with_keys(route, content.body, headers)
    return Message(event_id, content.body, headers, published)


def _can_supersede(route: Route[Any]) -> bool:
    """Returns whether an event may delete the others with its id. A flow needs them once it has begun."""
    registry.find_assignment(route.name)  # This imports the handler, if the application has one.
    return role_of(route.name) is QueueRole.JOB


def _check_replacement(route: Route[Any], options: PublishOptions) -> None:
    if options.event_id is None:
        raise PostroomError(f"job {route.label!r}: replace=True needs the job_id of the job to replace")
    if not _can_supersede(route):
        raise PostroomError(
            f"flow {route.label!r} cannot have replace=True, because it may have begun: cancel it, and enqueue its "
            "id again"
        )


def messages_of(route: Route[Any], contents: Iterable[Content], options: PublishOptions) -> list[Message]:
    """Does what ``message_of`` does for many events, each of which gets a new id."""
    common_headers = _with_parent(route, None, context_headers() | _headers_of(route, options))
    contents = list(contents)
    if route.knows_version and contents and h.CALL not in contents[0].headers:
        common_headers[h.VERSION] = route.version
    ids = new_ids(len(contents))
    if job := _job_of(route, common_headers):
        ids = [id_for_job(job, event_id) for event_id in ids]
    now = time_of_day.now()
    messages = [
        Message(event_id, content.body, content.headers | common_headers, now)
        for event_id, content in zip(ids, contents, strict=True)
    ]
    if route.has_keys:
        for message in messages:
            _with_keys(route, message.body, message.headers)
    return messages


def new_message(
    route: Route[Any],
    payload: Any,
    event_id: str,
    *,
    priority: int = 0,
    name: str | None = None,
    headers: Headers | None = None,
) -> Message:
    """Returns the message for a payload that a feature publishes, and raises as ``queue_json_publish`` does.
    ``headers`` are not validated, so they may be Postroom's own. A priority that the queue lacks becomes the
    nearest that it has."""
    options = PublishOptions(event_id=event_id, name=name, priority=nearest_priority(route, priority))
    content = route.content(payload)
    return plain_message_of(route, Content(content.body, (headers or {}) | content.headers), options)


def content_of_json(route: Route[Any], data: Any, original: Headers | None = None) -> Content:
    """Returns the content for JSON that somebody has typed, which for a job or a flow has the arguments of a call.
    ``original`` are the headers of the event that it replaces. Raises WrongPayload."""
    calls = registry.find_calls(route)
    try:
        content = Content(route.encode(data)) if calls is None else calls.content_of_json(data, original)
    except WrongPayload as error:
        cause = error.__cause__
        if not isinstance(cause, BadBody):
            raise
        raise WrongPayload(str(error).replace(str(cause), in_plain_words(str(cause)))) from cause
    if original is None:  # Otherwise code may have sent the value.
        refuse_nan_decimal(route, data, content)
    for payload_type, check in typed_payload_checks.items():
        if route.payload is payload_type:
            check(route.codec.decode(content.body))
    return content


def refuse_nan_decimal(route: Route[Any], data: Any, content: Content) -> None:
    """Raises WrongPayload if somebody has typed NaN or infinity for a ``Decimal``."""
    if has_typed_nan(data, route.codec, content.body):
        raise WrongPayload(f"each Decimal in the payload for queue {route.name!r} must be {FINITE_NUMBER}")


def content_of_stored(route: Route[Any], payload: Any, headers: Headers, *, version: int | None = None) -> Content:
    """Returns the content for the payload of a stored schedule, and its ``Content.headers``. A payload of an older
    ``version`` is upgraded. Raises WrongPayload, NeedsNewerCode, and what an ``upgrade`` raises."""
    if version is not None and version > route.version:
        raise NeedsNewerCode(f"its arguments have version {version}, and this code has {route.version}")
    if version is not None and version < route.version and route.upgrade is not None:
        payload = route.upgrade(parse(to_json(payload)), version)
    calls = registry.find_calls(route)
    if calls is None:
        return Content(route.encode(payload, is_stored=True), headers)
    return calls.content_of_stored(payload, headers)


def tick_headers(assignment: Assignment) -> Headers:
    """Returns the headers for the events of a handler's schedule, which consumers publish without the application's
    code. They have the version, and for a job the keys that its defaults give."""
    route = assignment.route
    headers = _headers_of(route, NO_OPTIONS)
    if route.expires:  # All ticks get the same headers, so these cannot name a point in time.
        del headers[h.DEADLINE]
        headers[h.LIFETIME] = _default_lifetime(route, NO_OPTIONS)
    if assignment.calls is None or not route.has_keys:
        return headers
    with suppress(Exception):  # The defaults may be no keys, and a key function is the application's.
        return _with_keys(route, assignment.calls.tick_content().body, dict(headers))
    return headers


def _job_of(route: Route[Any], headers: Headers) -> str:
    """Returns the job of a new event if jobs share the queue, or else an empty string."""
    if route.job:
        return route.job
    if route.queue.is_shared:
        return h.name_of(headers)
    return ""


def _with_parent(route: Route[Any], event_id: str | None, headers: Headers) -> Headers:
    """Adds the running event, if any, to the headers as the new event's parent, and returns them. An event that is
    published again with its own id, as by a handler that retries it itself, keeps its parent."""
    attempt = running.get()
    if attempt is None:
        return headers
    running_id = attempt.events[0].id if len(attempt.events) == 1 else ""
    is_republished = attempt.queue == route.name and running_id == event_id
    if not is_republished:
        headers[h.PARENT] = f"{attempt.queue} {running_id}"
    elif h.PARENT in attempt.messages[0].headers:
        headers[h.PARENT] = attempt.messages[0].headers[h.PARENT]
    return headers


def _with_keys(route: Route[Any], body: bytes, headers: Headers) -> Headers:
    """Adds the event's keys and its cost to the headers, and returns them."""
    queue = route.queue
    # The keys are read from the decoded body, so that they match the payload that the handler will see.
    payload = route.codec.decode(body) if route.keys or route.cost is not None else None
    has_secrets = route.codec.has_secrets or body.find(encryption.MARKER) >= 0
    if queue.order is not None:
        headers[h.KEY] = queue.order.key(payload, has_secrets=has_secrets)
        headers[h.ORDER_BY] = queue.order.name
    if queue.throttle is not None:
        if queue.counted_by is None:
            headers[h.LIMIT_KEY] = ""
        else:
            headers[h.LIMIT_KEY] = queue.counted_by.key(payload, has_secrets=has_secrets)
            if queue.counted_by is not route.unique_by or queue.counts_unique_key:
                headers[h.LIMIT_BY] = queue.counted_by.name
    if route.cost is not None:
        headers[h.COST] = route.cost.of(payload)
    if queue.fair_by is not None:
        headers[h.FAIR_KEY] = queue.fair_by.key(payload, has_secrets=has_secrets)
        headers[h.FAIR_BY] = queue.fair_by.name
    if route.unique_by is None:
        return headers
    if route.unique_by is queue.counted_by:
        headers[h.UNIQUE_BY] = route.unique_label
    else:
        # ``UNIQUE_BY`` would keep one event of each limit key.
        unique_key = route.unique_by.key(payload, has_secrets=has_secrets)
        headers[h.UNIQUE_KEY] = labelled_key(route.unique_label, unique_key)
    add_tenant_to_unique_key(headers)
    return headers


def _headers_of(route: Route[Any], options: PublishOptions) -> Headers:
    """Returns a new event's headers: the publisher's own, and its version, deadline, urgency, time limits and name.
    Raises PostroomError."""
    headers: Headers = {h.VERSION: route.version} if route.version > 1 else {}
    if options.urgent or options.priority is not None:
        headers |= _priority(route, urgent=options.urgent, priority=options.priority)
    if options.expires is not None:
        headers[h.DEADLINE] = time_of_day.now() + _seconds("expires", options.expires, route)
    elif route.expires:
        headers[h.DEADLINE] = time_of_day.now() + _default_lifetime(route, options)
    if options.timeout is not None or options.hard_timeout is not None:
        headers |= _time_limits(route, options.timeout, options.hard_timeout)
    if options.name is not None or route.queue.is_shared:
        headers[h.NAME] = _name(route, options.name)
    if options.headers:
        headers |= _publishers_headers(route, options.headers)
        check_headers(route.name, headers)
    return headers


def _default_lifetime(route: Route[Any], options: PublishOptions) -> float:
    """Returns the seconds from now until the job's own ``expires`` ends a call. A wait that was asked for does not
    count, or else a call with a long delay could never run."""
    debounce = 0.0 if route.uniqueness is None else route.uniqueness.debounce_max
    return delay_in_seconds(route, options.delay, options.at) + debounce + route.expires


def _publishers_headers(route: Route[Any], headers: Mapping[str, Header]) -> Headers:
    if not isinstance(headers, Mapping):
        raise PostroomError(
            f'headers {headers!r:.80} for queue {route.name!r}: give a dict such as {{"tenant": "ada"}}'
        )
    for name in headers:
        if str(name).lower().startswith((h.PREFIX, "x-")):
            raise PostroomError(
                f"header {name!r} for queue {route.name!r}: names that start with {h.PREFIX!r} or 'x-' are taken"
            )
    return dict(headers)


def nearest_priority(route: Route[Any], priority: int) -> int:
    """Returns the priority that the route's events may have and that is nearest to this one."""
    if _takes_priority(route, priority):
        return priority
    if priority > 0 and _takes_priority(route, 1):
        return 1
    return 0


def _takes_priority(route: Route[Any], priority: int) -> bool:
    """Returns whether the queue's events may have this priority."""
    if route.queue.order is not None:
        return priority == 0
    return priority in (0, 1) or route.has_keys or route.queue.priorities


def _priority(route: Route[Any], urgent: bool, priority: int | None) -> Headers:
    if priority is None:
        priority = int(urgent)
    elif type(priority) is not int or abs(priority) > h.MAX_PRIORITY:
        raise PostroomError(f"priority {priority!r:.80} for queue {route.name!r}: give a whole number from -2 to 2")
    elif urgent and priority != 1:
        raise PostroomError(f"queue {route.name!r}: urgent=True means priority=1; give only one of the two")
    if not _takes_priority(route, priority):
        if route.queue.order is None:
            raise PostroomError(
                f"queue {route.name!r} has only the priorities 0 and 1: declare it with priorities=True"
            )
        raise PostroomError(
            f"queue {route.name!r} has order_by, and an urgent job would overtake earlier ones of its key: "
            "leave out urgent=True and priority=, or use another queue"
        )
    headers: Headers = {h.URGENT: True} if priority > 0 else {}
    if priority not in (0, 1):
        headers[h.PRIORITY] = priority
    return headers


def _name(route: Route[Any], name: str | None) -> str:
    if route.job:
        if name not in (None, route.job):
            raise PostroomError(f"job {route.job!r} shares its queue, and the name selects the job: leave out name=")
        return route.job
    if name is None:
        raise PostroomError(f"jobs share the queue {route.name!r}: enqueue one of them, or give its name instead")
    if not (isinstance(name, str) and 0 < len(name) <= h.MAX_NAME_LENGTH and name.isprintable()):
        raise PostroomError(
            f"name {name!r:.80} for queue {route.name!r}: give 1 to {h.MAX_NAME_LENGTH} printable characters"
        )
    return name


def _time_limits(route: Route[Any], soft: Duration | None, hard: Duration | None) -> dict[str, float]:
    limits = {}
    for option, header, value in (("timeout", h.TIMEOUT, soft), ("hard_timeout", h.HARD_TIMEOUT, hard)):
        if value is None:
            continue
        limits[header] = _seconds(option, value, route)
        if not limits[header] or value is True:
            raise PostroomError(f"{option} {value!r} for queue {route.name!r}: give more than 0 seconds")
    if len(limits) == 2 and limits[h.HARD_TIMEOUT] < limits[h.TIMEOUT]:
        raise PostroomError(
            f"hard_timeout {hard!r} for queue {route.name!r} is shorter than timeout {soft!r}: give at least as much"
        )
    return limits


def delay_in_seconds(route: Route[Any], delay: Duration, at: datetime | None = None) -> float:
    """Returns the seconds until an event is due. Raises PostroomError if ``delay`` or ``at`` is not allowed."""
    if at is None and delay == 0:
        return 0.0
    if at is not None:
        if delay and in_seconds(delay) != 0:
            raise PostroomError(f"queue {route.name!r}: give delay= or at=, not both")
        if not isinstance(at, datetime):
            raise PostroomError(f"at={at!r} for queue {route.name!r} is not a datetime: for a duration, use delay=")
        if not current().extensions.is_unambiguous(at):
            raise PostroomError(
                f"at={at!r} for queue {route.name!r} has no time zone: write datetime.now(UTC) or, in Django,"
                " timezone.now(), plus a timedelta"
            )
        time_of_day.warn_if_advanced(route.name, "at=")
        delay = max(0.0, at.timestamp() - time.time())
        if delay > MAX_DELAY:
            raise PostroomError(f"at={at} for queue {route.name!r} is more than a year away: give an earlier time")
    seconds = _seconds("delay", delay, route)
    if seconds and route.queue.order is not None:
        raise PostroomError(
            f"queue {route.name!r} has order_by, and a delayed job has no place in an order: "
            "enqueue it when it is due"
        )
    return seconds


def _seconds(name: str, value: Duration, route: Route[Any]) -> float:
    seconds = in_seconds(value)
    if seconds is None or not 0 <= seconds <= MAX_DELAY:
        raise PostroomError(f"{name} {value!r} for queue {route.name!r}: give {DURATION_FORMS}, from 0 to a year")
    return float(seconds)
