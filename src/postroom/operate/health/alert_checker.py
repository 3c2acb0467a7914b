"""Reads the list of problems for alerts, in a child process of the consumer.

The list needs the application: its schedules, flows, outboxes and settings. The consumer does not import it."""

import sys
import traceback
from contextlib import suppress
from functools import cache
from typing import Final

from msgspec import Struct

from postroom.base.exception_text import describe_import_error
from postroom.base.policy.checks import CheckState
from postroom.base.problem import Problem, cannot_check, with_cause
from postroom.base.settings import describe_app
from postroom.brokers.questions import ReportQuestion
from postroom.core.consumer.application_process import ApplicationProcess, NoAnswer, serve
from postroom.core.consumer.state.start_errors import summarize_start_error
from postroom.core.executor.protocol import Start
from postroom.core.queues import registry
from postroom.core.runtime import runtime
from postroom.errors import BrokerError, DeclarationError, PostroomError
from postroom.operate.import_application import load_application

from .problems import ProblemFinder

TIMEOUT: Final = 90.0
"""Seconds for a check, including the import of the application."""
MAX_AGE: Final = 600.0
"""Seconds after which the process is replaced, so that it follows a reload of the code."""
COUNT_TIMEOUT: Final = 0.5
"""Seconds in which a consumer must answer to be counted."""
CHECKER_SUBJECT: Final = "alerts"
"""The subject of the problem that says that the list cannot be read."""


class Findings(Struct):
    """The result of a check, with the application's setting ``dashboard_url`` and the number of consumers."""

    problems: list[Problem]
    dashboard_url: str | None = None
    consumers: int = 0


class AlertChecker:
    """Reads the findings in a process that has imported the application."""

    def __init__(self) -> None:
        self._process = ApplicationProcess[Findings | str](__name__, Findings | str, quiet=True, max_age=MAX_AGE)

    def check(self) -> Findings:
        """Returns the findings. If the check fails, that is the only problem."""
        configuration = runtime.current().configuration
        try:
            answer = self._process.call(
                Start(configuration.app() or "", configuration.flags(), sys.path, foreground=False), TIMEOUT
            )
        except NoAnswer as error:
            answer = str(error)
        if isinstance(answer, Findings):
            return answer
        self.close()
        description = with_cause(
            "The check for problems has failed. No other alerts are sent until it works.", answer
        )
        return Findings([cannot_check(CHECKER_SUBJECT, description)])

    def close(self) -> None:
        self._process.close()


def _run_check(start: Start) -> Findings | str:
    """Returns the problems, or why they cannot be read. Runs in the child process."""
    try:
        problems = _load_finder(start.app, **start.flags).find()
        is_broker_down = any(problem.state is CheckState.NO_BROKER for problem in problems)
        findings = Findings(problems, runtime.settings().dashboard_url)
        if not is_broker_down:
            findings.consumers = _count_consumers()
        return findings
    except PostroomError as error:
        return str(error)
    except Exception as error:  # noqa: BLE001 - the consumer reports it
        return describe_import_error(error)


@cache
def _load_finder(app: str, /, **flags: str) -> ProblemFinder:
    """Imports the application, and returns the finder that all checks of this process use."""
    runtime.override(**flags)
    try:
        load_application(app)
    except DeclarationError as error:
        if error.__cause__ is None:
            raise
        cause = summarize_start_error("".join(traceback.format_exception(error.__cause__)))
        raise DeclarationError(
            f"{describe_app(app)} cannot be imported: {cause}. Running workers keep their old code"
        ) from None
    return ProblemFinder(runtime.broker())


def _count_consumers() -> int:
    names = set()

    def record_answer(name: str, _: object) -> bool:
        names.add(name)
        return False  # Keep waiting for further answers.

    with suppress(BrokerError):  # the list of problems says why they cannot be asked
        runtime.broker().ask(ReportQuestion(list(registry.assignments())), COUNT_TIMEOUT, record_answer)
    return len(names)


if __name__ == "__main__":
    serve(_run_check)
