"""The form that enqueues a job by hand, or runs a finished one again."""

from typing import Any, Final

from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import redirect
from django.urls import reverse
from django.views.decorators.debug import sensitive_post_parameters, sensitive_variables

from postroom.base.formatting import truncate
from postroom.base.text.printable import safe
from postroom.base.text.shell import shell_command
from postroom.base.wire.codec import BadBody
from postroom.base.wire.plain_words import in_plain_words
from postroom.django.submissions import show_notice
from postroom.errors import BrokerError, PostroomError, PublishUnknown, WrongPayload
from postroom.operate.events.enqueue import (
    KeptCall,
    describe_enqueue,
    kept_call,
    publish_typed,
    rerun_obstacle,
    typed_message,
)
from postroom.operate.events.story import EventStory, event_story, refuse_missing_tenant

from .monitor import get_monitor
from .page import job_url, log, may_enqueue, may_see_payloads, page, record_action, render_page
from .signatures import ArgumentField, Signature, find_signatures

TIMEOUT: Final = 0.35
"""Seconds for which the page reads large queues, when it looks for the job to run again."""
MAX_DEFAULT_LENGTH: Final = 60


def build_enqueue_url(user: Any, queue: str) -> str:
    """Returns the address of the queue's form, or an empty string if the user cannot enqueue anything there."""
    if not _find_offered(user, queue):
        return ""
    return reverse("postroom:enqueue", args=[queue])


def build_rerun_url(user: Any, story: EventStory) -> str:
    """Returns the address of the form that runs this job again, or an empty string if the user cannot do that."""
    if story.outcome is None or not _find_offered(user, story.queue) or rerun_obstacle(story):
        return ""
    return reverse("postroom:enqueue", args=[story.queue], query={"again": story.id})


def _find_offered(user: Any, queue: str) -> dict[str, Signature]:
    if not may_enqueue(user, queue):
        return {}
    try:
        return find_signatures(queue)
    except Exception as error:  # noqa: BLE001 - An import may raise anything, and the other pages are needed most then.
        log.warning(
            "dashboard: the jobs of %s cannot be imported, so you cannot enqueue them here: %r", safe(queue), error
        )
        return {}


@sensitive_post_parameters()
@sensitive_variables()
@page("POST", permission=may_enqueue)
def enqueue_form(request: HttpRequest, queue: str) -> HttpResponse:
    """Shows the form for the queue's job ``?name``, or for running the job with the id ``?again`` again. A POST
    enqueues a new job, and redirects to its page."""
    signatures = find_signatures(queue)
    if not signatures:
        raise Http404(f"no job is declared for queue {queue!r}")
    if "again" in request.GET:
        story = event_story(get_monitor().broker, queue, request.GET["again"], TIMEOUT)
        try:
            refuse_missing_tenant(get_monitor().broker, story)
            form = _build_rerun_form(request, signatures, kept_call(story))
        except PostroomError as error:
            context = {"error": safe(str(error))}
            return render_page(request, "no_answer", "Run again", context, queue, status=409)
    elif "name" not in request.GET and len(signatures) > 1:
        return render_page(request, "enqueue_choice", "Enqueue a job", {"names": list(signatures)}, queue)
    else:
        name = request.GET.get("name", next(iter(signatures)))
        if name not in signatures:
            raise Http404(f"queue {queue!r} has no job {name!r}")
        form = EnqueueForm(request, signatures[name])
    return form.submit() if request.method == "POST" else form.render()


def _build_rerun_form(request: HttpRequest, signatures: dict[str, Signature], original: KeptCall) -> EnqueueForm:
    signature = signatures.get(original.route.label) or signatures.get(original.name)
    if signature is None:
        raise PostroomError(
            f"{original.name} is not declared for this queue, so it has no form. Instead, run "
            + shell_command(t"manage.py postroom publish {original.route.name} --again {original.id}")
        )
    return EnqueueForm(request, signature, original)


class EnqueueForm:
    """The form for one job. A user who may not see the arguments of the ``original`` can only repeat them."""

    def __init__(self, request: HttpRequest, signature: Signature, original: KeptCall | None = None) -> None:
        self._request = request
        self._signature = signature
        self._original = original
        self._queue = signature.route.name
        self._sees_payloads = may_see_payloads(request.user, self._queue)
        self._is_editable = original is None or self._sees_payloads
        self._fields = signature.build_fields() if self._is_editable else []
        self._problems: dict[str, str] = {}
        self._kept_arguments = {}
        if original is not None and self._is_editable:
            self._kept_arguments = signature.to_arguments(original.payload)

    def submit(self) -> HttpResponse:
        try:
            job_id = self._enqueue()
        except BrokerError as error:
            return self.render(str(error), status=503)
        except PostroomError as error:
            return self.render(self._describe_refusal(error), status=400)
        show_notice(self._request, f"The {self._signature.kind} was enqueued.")
        return redirect(job_url(self._queue, job_id))

    def _describe_refusal(self, error: PostroomError) -> str:
        if not self._is_editable:
            return "the job no longer accepts the saved arguments"
        problem = str(error)
        if isinstance(error.__cause__, BadBody):
            problem = in_plain_words(str(error.__cause__), self._signature.payload_name)
        return f"the {self._signature.kind} cannot be enqueued: {problem}"

    def _enqueue(self) -> str:
        route = self._signature.route
        options = self._signature.options
        message = typed_message(route, self._read_payload(), options, self._original)
        description = safe(describe_enqueue(self._queue, message.id, self._original))
        try:
            publish_typed(route, message, options, self._original)
        except PublishUnknown:
            record_action(self._request, "publish", self._queue, f"perhaps {description}", job_id=message.id)
            raise
        record_action(self._request, "publish", self._queue, description)
        get_monitor().forget(self._queue)
        return message.id

    def _read_payload(self) -> Any:
        if self._original is not None and not self._is_editable:
            return self._original.payload
        typed_arguments = {}
        repeated_arguments = {}
        for field in self._fields:
            text = self._get_text(field)
            if self._repeats_task_argument(field, text):
                repeated_arguments[field.name] = self._kept_arguments[field.name]
            elif text.strip():
                try:
                    typed_arguments[field.name] = field.parse(text)
                except WrongPayload as error:
                    self._problems[field.name] = str(error)
            elif field.is_required:
                self._problems[field.name] = field.describe_absence()
        self._problems |= self._signature.find_problems(typed_arguments)
        if self._problems:
            names = [f"“{field.name}”" for field in self._fields if field.name in self._problems]
            raise WrongPayload(f"correct the {'field' if len(names) == 1 else 'fields'} {' and '.join(names)}")
        return self._signature.to_payload(repeated_arguments | typed_arguments)

    def _repeats_task_argument(self, field: ArgumentField, text: str) -> bool:
        """Returns whether this is the unedited argument of a task, which need not match its annotation. A text for a
        boolean does not count, because the form of release 0.9 has stored "False" as text."""
        if self._signature.kind != "task" or field.name not in self._kept_arguments:
            return False
        kept_value = self._kept_arguments[field.name]
        if field.is_boolean and isinstance(kept_value, str):
            return False
        return text == field.format(kept_value)

    def _get_text(self, field: ArgumentField) -> str:
        if self._request.method == "POST":
            return self._request.POST.get(f"argument-{field.name}", "")
        if field.name in self._kept_arguments:
            return field.format(self._kept_arguments[field.name])
        return ""

    def render(self, problem: str = "", status: int = 200) -> HttpResponse:
        original = self._original
        name = self._signature.name
        context = {
            "kind": self._signature.kind,
            "original_id": original.id if original else "",
            "headers": sorted(original.context.items()) if original and self._sees_payloads else [],
            "is_editable": self._is_editable,
            "rows": [self._build_row(field) for field in self._fields],
            "removed": sorted(self._kept_arguments.keys() - {field.name for field in self._fields}),
            "problem": safe(problem),
            "reason": self._request.POST.get("reason", ""),
        }
        heading = f"Run {name} again" if original else f"Enqueue {name}"
        return render_page(self._request, "enqueue", heading, context, self._queue, status)

    def _build_row(self, field: ArgumentField) -> dict[str, Any]:
        text = self._get_text(field)
        return {
            "field": field,
            "id": f"argument-{field.name}",
            "text": text,
            "default": self._describe_default(field),
            "options": field.list_options(text),
            "problem": safe(self._problems.get(field.name, "")),
        }

    def _describe_default(self, field: ArgumentField) -> str:
        if field.is_required:
            return ""
        if not field.has_default or field.is_secret or not self._sees_payloads:
            return "optional"
        return f"by default {truncate(safe(field.describe(field.parameter.default)), MAX_DEFAULT_LENGTH)}"
