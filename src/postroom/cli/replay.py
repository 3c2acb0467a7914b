"""Runs a job that postroom job --export has printed, in this process and without a time limit.

The job really runs: it uses your application's database, and calls the services that it calls. But it does not touch
the original, and what it enqueues is only listed. A flow does not repeat its finished steps.

The replay stops at the first exception, and where a flow has to sleep or to wait. The exit status is 1 if the job
has raised an exception.
"""

import logging
import sys
from pathlib import Path
from typing import Any
lazy import pdb

from postroom.base.formatting import format_duration, format_time
from postroom.base.policy.verdict import FailureKind
from postroom.base.signals import Signal
from postroom.base.text.printable import safe, safe_lines, show
from postroom.base.wire import headers as h
from postroom.errors import PostroomError, StepFailed
from postroom.operate.events.calls import describe_call
from postroom.operate.events.export import ExportedJob, parse_export
from postroom.operate.import_application import load_application
lazy from postroom.testing.replay import EnqueuedJob, Replay, ReplayOutcome

from .app_and_broker import application_for
from .errors import UsageError
from .output import section

_ENDINGS = {
    FailureKind.RETRY: "asked for a retry",
    FailureKind.REPUBLISHED: "asked for a retry",
    FailureKind.DROP: "was dropped",
}


def add_arguments(parser: Any) -> None:
    parser.add_argument("file", metavar="FILE", help="the output of postroom job ID --export")
    parser.add_argument("--pdb", action="store_true", help="open the debugger where the job has failed")


def run(args: Any) -> int:
    if args.broker is not None:
        raise UsageError("a replay uses no broker: leave out --broker")
    exported = _read(args.file)
    app = application_for(args)
    replay = Replay()
    load_application(app)
    logging.basicConfig(level=logging.INFO, format="%(levelname)s %(name)s: %(message)s")
    outcome = replay.run(exported)
    show(_format_outcome(exported, outcome))
    if args.pdb and outcome.error is not None:
        _debug(outcome.error)
    return 0 if outcome.failure is None else 1


def _read(name: str) -> ExportedJob:
    try:
        text = Path(name).read_bytes()
    except OSError as error:
        raise PostroomError(f"{name} cannot be read: {error.strerror}") from error
    return parse_export(text, name)


def _format_outcome(exported: ExportedJob, outcome: ReplayOutcome) -> str:
    lines = []
    if outcome.failure is not None and outcome.failure.traceback:
        lines.append(safe_lines(outcome.failure.traceback.rstrip()))
    name = h.name_of(exported.headers) or exported.queue
    lines.append(safe(f"{name} {exported.id} {_describe_ending(outcome)}"))
    lines += section("it has enqueued (not sent)", "\n".join(map(_format_job, outcome.enqueued)))
    return "\n".join(lines)


def _describe_ending(outcome: ReplayOutcome) -> str:
    if outcome.failure is not None:
        return f"{_ENDINGS.get(outcome.failure.kind, 'failed')}: {outcome.failure.error}"
    suspension = outcome.suspension
    if suspension is None:
        return "succeeded"
    if suspension.notifications:
        return f"stopped, because it waits for the notification {' or '.join(map(repr, suspension.notifications))}"
    if suspension.until is not None:
        return f"stopped, because it sleeps until {format_time(suspension.until)}"
    return f"stopped, because its step {suspension.operation} waits for a flow, or for another application"


def _format_job(job: EnqueuedJob) -> str:
    call = describe_call(job.queue, h.name_of(job.message.headers), job.message.body, with_payload=True)
    return f"{call} in {format_duration(job.delay)}" if job.delay else str(call)


def _debug(error: BaseException) -> None:
    """Opens pdb at the exception, or at the one that has caused a signal such as ``Bury``."""
    while isinstance(error, Signal | StepFailed) and error.__cause__ is not None:
        error = error.__cause__
    sys.stdout.flush()
    pdb.post_mortem(error)  # type: ignore[arg-type]  # With an exception, its causes can be inspected too.
