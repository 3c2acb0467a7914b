"""Enqueues a job by hand, and runs a finished one again with the arguments that the history has kept."""

from typing import Any

import msgspec
from msgspec import Struct, structs

from postroom.base.masking import MASK
from postroom.base.text.advice import DeclaredBy
from postroom.base.wire import encryption
from postroom.base.wire import headers as h
from postroom.base.wire.call_details import SHAPES, details_in
from postroom.base.wire.codec import BadBody, parse, parse_exactly, to_json
from postroom.base.wire.message import Headers, Message
from postroom.base.wire.states import EventState
from postroom.base.wire.tenants import tenant_of, whole_id
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.publish.messages import PublishOptions, content_of_json, message_of, nearest_priority
from postroom.core.queues import registry
from postroom.core.queues.queue import Route
from postroom.errors import PostroomError
from postroom.extensions.calls.arguments import Arguments
from postroom.extensions.calls.definition import JobDefinition

from .dead import find_replacement
from .on_behalf import application_headers, message_on_behalf, publish_on_behalf
from .story import EventStory


class KeptCall(Struct, frozen=True):
    """The call of a finished job. ``payload`` is JSON data in the form that the present code takes."""

    id: str
    route: Route[Any]
    name: str
    payload: Any
    headers: Headers

    @property
    def context(self) -> Headers:
        """The application's own headers and the tenant, for display."""
        context = application_headers(self.headers)
        if tenant := tenant_of(self.headers):
            context[h.TENANT] = str(tenant)
        return context


def declared_jobs(queue: str) -> list[JobDefinition]:
    """Returns the jobs or the flow that the application declares for a queue."""
    assignment = registry.find_assignment(queue)
    if assignment is None:
        return []
    members = assignment.jobs.values() or [assignment]
    return [member.calls for member in members if isinstance(member.calls, JobDefinition)]


def rerun_obstacle(story: EventStory) -> str:
    """Returns why the job cannot be run again, or an empty string if it can."""
    if story.now is None:
        return "nothing is known about it. Check its id and its queue"
    if story.now.state == EventState.DEAD:
        return "it is a dead letter. Requeue it instead"
    if replacement := find_replacement(story.attempts):
        return f"it was replaced by the job {replacement}. Run that one again instead"
    if story.outcome is None:
        return "it has not finished"
    if f'"{MASK}"'.encode() in encryption.masked_json(story.body or b""):
        return "one of its arguments is a secret. Enqueue a new job instead"
    assignment = registry.find_assignment(story.queue)
    if assignment is not None and assignment.declared_by is DeclaredBy.CELERY:
        return "it is a task of Celery. Call the task again, or use celery call"
    attempt = attempt_with_call(story)
    if attempt is None:
        return f"the history has not kept all its arguments ({story.details_advice})"
    if not _is_declared(story.queue, attempt.name):
        return "this process does not know it as a job, a flow or a task of Django"
    return ""


def _is_declared(queue: str, name: str) -> bool:
    assignment = registry.find_assignment(queue)
    if assignment is None or assignment.role.accompanies_flow:
        return False
    if assignment.jobs:
        return name in assignment.jobs
    return assignment.declared_by.is_job


def attempt_with_call(story: EventStory) -> RecordedAttempt | None:
    """Returns the first attempt that has the whole call, because a flow may restart with other arguments. It skips
    earlier jobs that had the same id."""
    latest_publish = max((attempt.published for attempt in story.attempts), default=0.0)
    for attempt in story.attempts:
        if attempt.published == latest_publish and attempt.headers is not None:
            return attempt
    return None


def kept_call(story: EventStory) -> KeptCall:
    """Returns the call of a finished job. Raises PostroomError if it cannot be run again."""
    refusal = f"job {story.id} of {story.queue} cannot be run again"
    if obstacle := rerun_obstacle(story):
        raise PostroomError(f"{refusal}: {obstacle}")
    attempt = attempt_with_call(story)
    assert attempt is not None
    headers = attempt.headers or {}
    route = registry.find_route_of_event(story.queue, {h.NAME: attempt.name})
    definition = registry.find_calls(route)
    event = Message(story.id, attempt.payload or b"", headers, 0.0)
    try:
        if isinstance(definition, JobDefinition) and route.is_outdated(event) and definition.may_be_current(event):
            definition.refuse_guess(event)
        payload = _upgraded(route, event.body, h.number(headers, h.VERSION, 1))
    except BadBody as error:
        raise PostroomError(f"{refusal}: {error}") from error
    if isinstance(definition, JobDefinition):
        payload = _adapted(definition, payload, is_by_name=h.CALL in headers)
    return KeptCall(story.id, route, attempt.name, payload, headers)


def _upgraded(route: Route[Any], body: bytes, version: int) -> Any:
    """Returns a body's JSON data in the route's version. Raises BadBody."""
    if version > route.version:
        raise BadBody(f"its arguments have version {version}, and this code has {route.version}")
    if version < route.version and route.upgrade is not None:
        try:
            body = to_json(route.upgrade(parse(body), version))
        except Exception as error:  # Its message may quote an argument.
            raise BadBody(f"upgrade() from version {version} raised {type(error).__name__}") from error
    return parse_exactly(body)


def _adapted(definition: JobDefinition, payload: Any, *, is_by_name: bool) -> Any:
    """Returns the payload as ``enqueue`` would write it now. A schedule or a flow may have enqueued the job, and a
    flow may have had another number of parameters."""
    names = [parameter.name for parameter in definition.parameters]
    fields = payload if isinstance(payload, dict) else {}
    fields.pop(SHAPES, None)
    if not isinstance(definition.arguments, Arguments):
        return fields.get(names[0]) if is_by_name and names else payload
    if is_by_name:
        return payload
    if definition.is_periodic and list(fields) == ["due"]:
        return {}
    if definition.is_flow and names[0] not in fields:
        return {} if payload is None else {names[0]: payload}
    return payload


def typed_message(route: Route[Any], payload: Any, options: PublishOptions, original: KeptCall | None) -> Message:
    """Validates JSON data as ``postroom publish`` does, and returns the message of a new job. It has the name, the
    priority, the time limits and the headers of the ``original``. Raises WrongPayload and PostroomError."""
    if original is None:
        return message_of(route, content_of_json(route, payload), options)
    headers = original.headers
    options = structs.replace(
        options,
        name=original.name or None,
        priority=None if options.urgent else nearest_priority(route, h.priority(headers)),
        timeout=h.moment(headers, h.TIMEOUT),
        hard_timeout=h.moment(headers, h.HARD_TIMEOUT),
    )
    message = message_on_behalf(route, content_of_json(route, payload, headers), options, headers)
    if whole_id(message.id, tenant_of(headers), route.job) == original.id:
        raise PostroomError(f"job {original.id} of {route.name} is run again as a new job: give another id, or none")
    if h.CALL_DETAILS in headers:
        message.headers[h.CALL_DETAILS] = _call_details(original, payload)
    return message


def _call_details(original: KeptCall, payload: Any) -> str:
    """Returns the header by which the fields of pydantic's models stay unset, unless they were edited."""
    details = details_in(original.headers)
    definition = registry.find_calls(original.route)
    if not isinstance(definition, JobDefinition):
        return h.text(original.headers, h.CALL_DETAILS)
    old_values = definition.arguments.named(original.payload)
    new_values = definition.arguments.named(payload)
    unset = {
        model: [name for name in names if _is_unedited(old_values, new_values, [*model.split("."), name])]
        for model, names in details.unset.items()
    }
    return msgspec.json.encode(structs.replace(details, unset=unset)).decode()


def _is_unedited(old_value: Any, new_value: Any, path: list[str]) -> bool:
    """Compares the values at a path. If the JSON has an alias for a field, it compares the whole model."""
    for name in path:
        if not (isinstance(old_value, dict) and isinstance(new_value, dict) and name in old_value):
            break
        old_value = old_value[name]
        new_value = new_value.get(name)
    return bool(old_value == new_value)


def publish_typed(route: Route[Any], message: Message, options: PublishOptions, original: KeptCall | None) -> None:
    """Publishes a ``typed_message`` at once, outside any transaction. Raises NotPublished and PublishUnknown."""
    publish_on_behalf(route, message, options, None if original is None else original.headers)


def describe_enqueue(queue: str, job_id: str, original: KeptCall | None = None) -> str:
    """Returns the text for the audit log."""
    if original is None:
        return f"enqueued {job_id} in {queue}"
    return f"run {original.id} of {queue} again, as {job_id}"
