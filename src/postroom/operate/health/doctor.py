"""``postroom doctor``: checks versions, application, settings, outboxes and broker, and then lists all problems.

What it says about the broker itself, such as its version, file and permissions, is in ``diagnose`` of each broker."""

import stat
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from postroom.base.finding import Finding
from postroom.base.formatting import count_with_verb, describe_duration, pluralize
from postroom.base.policy import checks
from postroom.base.policy.checks import CheckState, CheckThresholds, Level
from postroom.base.policy.releases import is_other_release
from postroom.base.problem import Problem
from postroom.base.schedules.schedule_doubts import find_doubt
from postroom.base.settings import DJANGO, SETTINGS, Settings
from postroom.base.text.shell import shell_command
from postroom.base.url import masked
from postroom.base.version import VERSION
from postroom.base.wire.decodable import find_decoding_problem
from postroom.brokers.base import Broker
from postroom.core.queues import registry
from postroom.core.queues.registry import read_annotations
from postroom.core.queues.stubs import is_remote
from postroom.core.runtime import runtime
from postroom.core.runtime.extension import Extension
from postroom.core.runtime.runtime import current, new_broker, settings
from postroom.core.runtime.variables import describe_unknown, unknown_variables
from postroom.errors import BrokerError, PostroomError
from postroom.operate.events.outbox import OutboxState, read_outboxes
from postroom.operate.import_application import load_application
from postroom.operate.queue_names import known_queues
lazy from postroom.brokers.sqlite.diagnose import files_in

from .check_texts import (
    RESTS_AFTER_RELOAD,
    describe_running,
    describe_waiting,
    waits_after_reload,
)
from .listing import ListedQueue, list_queues_in_broker
from .problems import ProblemFinder
from .problems.consequences import UNSERVED_STATES
from .problems.old_code import OLD_CODE_REMEDY, RELEASES_SUBJECT, comparable_reports, describe_releases
from .queue_state import ALL_CONSUMERS, declared_thresholds, is_abandoned, judge_queue
from .service_checks import NO_RELAY, OUTBOX_BOUNDS
lazy from .alert_delivery import send
lazy from .alert_messages import AlertMessage

SLOW_RESPONSE = 2.0
"""Seconds that the broker may take to answer without a warning."""
OUTBOX_STATES = (CheckState.OUTBOX_LATE, CheckState.NO_RELAY, CheckState.NO_DATABASE, CheckState.NO_TABLES)
"""The problems that ``_diagnose_outbox`` has already reported, with more advice than the list has."""


def diagnose_application() -> Iterator[Finding]:
    """Yields the findings of all checks. Ends early if a problem makes the remaining ones impossible."""
    yield Finding.ok("versions", f"Postroom {VERSION}, Python {sys.version.split()[0]}")
    try:
        app = runtime.current().configuration.app()
        if app is None:
            yield Finding.warning(
                "application",
                "No application is named, so only the broker is checked.",
                "name it with --app MODULE or POSTROOM_APP",
            )
        else:
            load_application(app)
            read_annotations()
            yield Finding.ok("application", f"{app} is imported")
        runtime.current().check_broker()
        app_settings = settings()
    except PostroomError as error:
        yield Finding.problem("application", str(error))
        return
    yield from _diagnose_settings(app_settings)
    for variable in unknown_variables():
        yield Finding.warning("environment", describe_unknown(variable))
    yield from _diagnose_schedules()
    try:
        for outbox in read_outboxes():
            subject = f"outbox {outbox.name}"
            yield _diagnose_outbox(outbox, subject)
            if outbox.risk and not outbox.error:
                yield Finding.warning(subject, outbox.risk)
    except PostroomError as error:
        yield Finding.problem("outbox", str(error), "correct the setting outbox")
    yield from _diagnose_former_brokers(app_settings)
    yield from _diagnose_broker(app_settings)


def send_test_alert() -> Finding:
    """Imports the application, sends a test alert and returns the receiver's answer. It does not use the broker.
    Raises PostroomError if the settings cannot be read."""
    app = runtime.current().configuration.app()
    if app is not None:
        load_application(app)
    app_settings = settings()
    if app_settings.alerts is None:
        remedy = "set it to the URL of a webhook or a mail server"
        return Finding.problem("test alert", "No alert was sent, because the setting alerts is missing.", remedy)
    receipt = send(
        app_settings.alerts, AlertMessage(alerts=[], resolved={}, dashboard_url=app_settings.dashboard_url)
    )
    if receipt.accepted and not receipt.partial:
        return Finding.ok("test alert", receipt.answer)
    return Finding.problem(
        "test alert", receipt.answer, f"check the setting alerts, from {app_settings.sources['alerts']}"
    )


def _diagnose_settings(app_settings: Settings) -> Iterator[Finding]:
    for name in SETTINGS:
        if name == "live_url" and app_settings.live_secret is None:
            continue  # there are no live events
        value = getattr(app_settings, name)
        if value not in (None, DJANGO):  # manage.py sets the application "django"
            yield Finding.ok("settings", f"{name} = {app_settings.shown(name)} from {app_settings.sources[name]}")
    for finding in (diagnose_password_in_url(app_settings), diagnose_secrets_file(app_settings)):
        if finding is not None:
            yield finding


def _diagnose_schedules() -> Iterator[Finding]:
    for name, assignment in registry.assignments().items():
        if assignment.schedule is None:
            continue
        warning = find_doubt(assignment.schedule)
        if warning:
            yield Finding.warning(f"schedule {name}", warning.what, warning.advice)


def diagnose_password_in_url(app_settings: Settings) -> Finding | None:
    """Warns about a password in the broker's URL, because settings are printed and kept in version control."""
    if (
        app_settings.secrets is not None
        or app_settings.database is not None
        or masked(app_settings.broker) == app_settings.broker
    ):
        return None
    return Finding.warning(
        "settings",
        f"the broker's password is in its URL, from {app_settings.sources['broker']}",
        "put it into a file of its own and name that in the setting secrets",
    )


def diagnose_secrets_file(app_settings: Settings) -> Finding | None:
    """Checks that the secrets file can be read, but not by every user."""
    if app_settings.secrets is None:
        return None
    path = Path(app_settings.secrets)
    try:
        mode = path.stat().st_mode
    except OSError as error:
        return Finding.problem(
            "settings", f"the secrets file cannot be read: {error}", "create it, or correct the setting"
        )
    if not mode & stat.S_IRWXO:
        return None
    return Finding.warning(
        "settings", f"every user may read the secrets in {path}", shell_command(t"chmod o= {path}")
    )


def _diagnose_outbox(outbox: OutboxState, subject: str) -> Finding:
    if outbox.make:
        return Finding.problem(
            subject, "The outbox's tables are missing. Enqueueing in a transaction fails.", outbox.make
        )
    if outbox.error:
        return Finding.problem(
            subject, outbox.error, "" if outbox.risk else "start the database, or correct its settings"
        )
    depth = sum(backlog.depth for backlog in outbox.waiting.values())
    age = outbox.age()
    description = "The outbox is empty."
    if age is not None:
        description = f"{describe_waiting(depth)} The oldest has waited for {describe_duration(age)}."
    severity = checks.judge_outbox(age, outbox.relays, OUTBOX_BOUNDS).level
    make_finding = Finding.problem if severity is Level.CRITICAL else Finding.warning
    if outbox.relays is None:
        return make_finding(
            subject, description, "postroom worker, which empties the outbox. If a worker is running, read its log"
        )
    if outbox.relays == 0:
        remedy = "postroom worker, which includes a relay. If a worker is running, read its log"
        return make_finding(subject, f"{NO_RELAY} {description}", remedy)
    description += f" {count_with_verb(outbox.relays, 'relay')} running."
    if severity is not Level.OK:
        return make_finding(subject, description, "read the relay's log. Usually the broker is refusing the jobs")
    return Finding.ok(subject, description)


def _diagnose_former_brokers(app_settings: Settings) -> Iterator[Finding]:
    """Yields a warning for each other SQLite file of Postroom in the application's folder that has events or dead
    letters, and no consumer. It is probably a former broker."""
    for file in files_in(Path(app_settings.base_dir)):
        url = f"sqlite:///{file}"
        if url == app_settings.broker:
            continue
        former_broker = new_broker(url)
        try:
            all_figures = [former_broker.figures(queue) for queue in former_broker.queues()]
        except BrokerError:
            continue  # not in use, so its state does not matter
        finally:
            former_broker.close()
        if any(figures.consumers for figures in all_figures):
            continue  # another application uses it
        events = sum(figures.ready + (figures.delayed or 0) for figures in all_figures)
        letters = sum(figures.dead for figures in all_figures)
        if events or letters:
            description = f"{pluralize(events, 'job')} and {pluralize(letters, 'dead letter')} are left in {url}."
            yield Finding.warning(
                "broker",
                f"{description} This application does not use that file.",
                f"{shell_command(t'postroom move --from {url}')}, unless it is a copy",
            )


def _diagnose_broker(app_settings: Settings) -> Iterator[Finding]:
    try:
        broker = new_broker(app_settings.broker, app_settings.secrets, app_settings.management)
        is_usable = yield from broker.diagnose([queue.name for queue in registry.queues()])
        if not is_usable:
            yield from diagnose_extensions(None)
            return
        started_at = time.monotonic()
        delayed = broker.delayed()
    except PostroomError as error:
        yield Finding.problem("broker", str(error))
        yield from diagnose_extensions(None)
        return
    duration = time.monotonic() - started_at
    if duration > SLOW_RESPONSE:
        yield Finding.warning(
            "broker", f"{broker.url} took {describe_duration(duration)} to answer.", "check the broker's load"
        )
    else:
        yield Finding.ok("broker", f"{broker.url} answered in {1000 * duration:.0f} ms")
    try:
        yield from diagnose_extensions(broker)
        yield from diagnose_queues(broker)
    except PostroomError as error:
        yield Finding.problem("queues", str(error))
    finally:
        broker.close()
    yield Finding.ok("queues", f"{delayed:,} delayed")


def diagnose_extensions(broker: Broker | None) -> Iterator[Finding]:
    """Yields the findings of the extensions. Without a broker, those about settings and code. Raises BrokerError."""
    for extension in runtime.current().extensions.select(Extension.diagnose):
        yield from extension.diagnose(broker)


def diagnose_queues(broker: Broker) -> Iterator[Finding]:
    """Checks every queue that is declared or exists, and yields the list of problems. Raises BrokerError."""
    names = known_queues(broker)
    if not names:
        yield Finding.warning(
            "queues", "No queue is declared, and none is known to exist.", "name the application with --app"
        )
    listing = list_queues_in_broker(broker, names, starting=registry.assignments())
    finder = ProblemFinder(broker)
    problems = [problem for problem in finder.find(listing) if not _is_reported(problem)]
    if release_finding := _diagnose_releases(listing.queues):
        yield release_finding
        problems = [problem for problem in problems if not _is_missed_deploy(problem)]
    affected_queues: set[str] = set()
    unserved_queues: set[str] = set()
    for problem in problems:
        problem_queues = [problem.subject, problem.queue, *problem.queues]
        affected_queues.update(problem_queues)
        if problem.state in UNSERVED_STATES:
            unserved_queues.update(problem_queues)
    get_thresholds = declared_thresholds()
    for state in listing.queues:
        yield from _diagnose_declaration(state)
        yield from (_convert_to_finding(problem, state) for problem in problems if problem.subject == state.queue)
        thresholds = get_thresholds(state.queue)
        if thresholds.scales_to_zero and state.queue not in unserved_queues and _awaits_first_worker(state):
            yield _warn_of_missing_worker(state)
        elif state.queue not in affected_queues:
            yield from _diagnose_queue_without_problems(state, thresholds)
    yield from (_convert_to_finding(problem, None) for problem in problems if problem.subject not in names)
    if registry.queues():  # Without an application, an earlier finding has warned.
        gaps = finder.not_checked()
        if gaps:
            yield Finding.ok("queues", gaps)


def _diagnose_releases(states: list[ListedQueue]) -> Finding | None:
    """Warns of the workers that run another release than this process, unless they are loading new code."""
    app_settings = settings()
    release = app_settings.release
    if not release or not registry.assignments():
        return None
    reports = [report for report in comparable_reports(states) if not report.reloading]
    if app_settings.sources["release"].startswith("environment"):  # The workers may simply lack the variable.
        reports = [report for report in reports if report.release]
    reports = [report for report in reports if is_other_release(report.release, release)]
    if not reports:
        return None
    description = f"Some workers do not run the application's release, {release}. {describe_releases(reports)}"
    return Finding.warning(RELEASES_SUBJECT, description, f"reload or restart these workers; see {OLD_CODE_REMEDY}")


def _is_missed_deploy(problem: Problem) -> bool:
    return problem.state is CheckState.OLD_CODE and problem.subject == RELEASES_SUBJECT


def _awaits_first_worker(state: ListedQueue) -> bool:
    """Returns whether the queue has ready or delayed events, and no consumer runs, starts or stops."""
    figures = state.figures_or_empty
    if figures.paused or figures.consumers or state.reports:
        return False
    return bool(figures.ready or figures.delayed)


def _warn_of_missing_worker(state: ListedQueue) -> Finding:
    """Returns the warning about a dedicated queue, whose autoscaler the list of problems would still wait for."""
    figures = state.figures_or_empty
    waiting = describe_waiting(figures.ready + (figures.delayed or 0))
    return Finding.warning(
        f"queue {state.queue}",
        f"No worker is running for this dedicated queue. {waiting}",
        f"{shell_command(t'postroom worker {state.queue}')}, unless an autoscaler starts it. "
        "postroom deploy prints its service",
    )


def _is_reported(problem: Problem) -> bool:
    """Returns whether an earlier finding covers this problem: that of an outbox, or a harmful policy if the
    management API is set, because the broker's diagnosis has then named all policies."""
    return problem.state in OUTBOX_STATES or (
        problem.state is CheckState.HARMFUL_POLICY and bool(settings().management)
    )


def _convert_to_finding(problem: Problem, state: ListedQueue | None) -> Finding:
    """Converts a problem into a finding. ``state`` is None if the problem's subject is not a listed queue."""
    subject = _finding_subject(problem, state)
    remedy = problem.remedy
    if remedy == "postroom doctor":
        remedy = shell_command(t"postroom help {problem.state.value}")
    if _is_serious(problem, state):
        return Finding.problem(subject, problem.sentence(private=True), remedy)
    return Finding.warning(subject, problem.sentence(private=True), remedy)


def _finding_subject(problem: Problem, state: ListedQueue | None) -> str:
    if problem.queues:
        return problem.subject
    if state is not None:
        return f"queue {state.queue}"
    if problem.subject == ALL_CONSUMERS:
        return "consumers"
    if problem.state is CheckState.NO_QUEUE:
        return f"queue {problem.subject}"
    return problem.subject


def _is_serious(problem: Problem, state: ListedQueue | None) -> bool:
    """Returns whether a problem deserves more than a warning.

    It does if it is critical or the queue has no figures. The exceptions are a missing queue or consumer while
    nothing waits, and a queue of another application.
    """
    if problem.level is not Level.CRITICAL and problem.state is not CheckState.NO_FIGURES:
        return False
    is_unserved = problem.state in (CheckState.NO_CONSUMERS, CheckState.NO_QUEUE)
    if problem.queues:
        return not is_unserved or problem.count > 0
    if state is None:
        return True
    if is_unserved and not state.figures_or_empty.ready:
        return False
    return state.queue in current().registry.assignments or bool(state.error) or is_abandoned(state.figures)


def _diagnose_declaration(state: ListedQueue) -> Iterator[Finding]:
    name = state.queue
    subject = f"queue {state.queue}"
    declared_queues = current().registry.queues
    if not declared_queues:
        return
    if name not in declared_queues:
        yield Finding.warning(
            subject,
            "The queue exists, but is not declared.",
            "declare it again, unless it belongs to another application",
        )
        return
    if name not in current().registry.assignments and not is_remote(name):
        description = "This application has no job or handler for the queue."
        yield Finding.warning(subject, description, f'@assign_queue("{name}"), unless another program serves it')
    if decoding_problem := find_decoding_problem(declared_queues[name].payload):
        yield Finding.problem(subject, decoding_problem, "change its payload type")


def _diagnose_queue_without_problems(state: ListedQueue, thresholds: CheckThresholds) -> Iterator[Finding]:
    """Yields the findings about a queue that has no entry in the list of problems, such as one without a handler: a
    read error, a pause, dead letters, or else that it is OK."""
    subject = f"queue {state.queue}"
    figures = state.figures
    if state.error is not None:
        yield Finding.problem(subject, state.error)
        return
    # Another program's consumers answer no questions, so only these states are reliable.
    reliable_states = (CheckState.PAUSED, CheckState.DEAD_LETTERS)
    problems = [problem for problem in judge_queue(state, thresholds) if problem.state in reliable_states]
    if problems:
        for problem in problems:
            yield Finding.warning(subject, problem.what, problem.remedy)
        return
    if figures is None:
        yield Finding.ok(subject, "The queue does not exist yet. The first job or worker creates it.")
    else:
        description = f"{figures.ready:,} ready, {pluralize(figures.consumers, 'worker')}"
        notes = []
        if state.running:
            notes.append(describe_running(state.running))
        if waits_after_reload(state.observation.reports):
            notes.append(RESTS_AFTER_RELOAD)
        if notes:
            description += f". {' '.join(notes)}"
        yield Finding.ok(subject, description)
