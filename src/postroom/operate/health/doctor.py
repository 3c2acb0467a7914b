"""``postroom doctor``: checks versions, application, settings, outboxes and broker, and then lists all problems.

What it says about the broker itself, such as its version, file and permissions, is in ``diagnose`` of each broker."""

import sys
import time
from collections.abc import Iterator
from pathlib import Path

from postroom.base.finding import Finding
from postroom.base.formatting import pluralize
from postroom.base.policy import checks
from postroom.base.policy.checks import CheckState, CheckThresholds, Level
from postroom.base.policy.report import find_other_project
from postroom.base.problem import Problem
from postroom.base.schedules.schedule_doubts import find_doubt
from postroom.base.settings import DJANGO, SETTINGS, Settings
from postroom.base.url import masked
from postroom.base.version import VERSION
from postroom.base.wire.decodable import find_decoding_problem
from postroom.brokers.base import Broker
from postroom.core.queues import registry, unused_broker
from postroom.core.queues.project import packages
from postroom.core.queues.unimported import warnings_of_unimported
from postroom.core.runtime import runtime
from postroom.core.runtime.configuration import unknown_variables
from postroom.core.runtime.extension import Extension
from postroom.core.runtime.runtime import current, new_broker, settings
from postroom.errors import BrokerError, PostroomError
from postroom.operate.events.outbox import OutboxState, read_outboxes
from postroom.operate.import_application import load_application
from postroom.operate.queue_names import known_queues

from .check_texts import SHARED_REMEDY, describe_other_project, describe_running
from .listing import ListedQueue, list_queues_in_broker
from .problems import ProblemFinder
from .queue_state import ALL_CONSUMERS, declared_thresholds, is_abandoned, judge_queue
from .service_checks import OUTBOX_BOUNDS

SLOW = 2.0  # seconds for an answer of the broker
OF_OUTBOXES = (CheckState.OUTBOX_LATE, CheckState.NO_RELAY, CheckState.NO_DATABASE, CheckState.NO_TABLES)
"""The problems that ``_outbox`` has already reported, with more advice than the list has."""


def diagnose_application() -> Iterator[Finding]:
    """Yields the findings of all checks. Ends early if a problem makes the remaining ones impossible."""
    yield Finding.ok("versions", f"Postroom {VERSION}, Python {sys.version.split()[0]}")
    try:
        app = runtime.current().configuration.app()
        if app is None:
            yield Finding.warning(
                "application",
                "none is named, so only the broker is checked",
                "name it with --app MODULE or POSTROOM_APP",
            )
        else:
            load_application(app)
            yield Finding.ok("application", f"{app} is imported")
            for warning in warnings_of_unimported(app):
                yield Finding.warning("application", warning)
        current = settings()
    except PostroomError as error:
        yield Finding.problem("application", str(error))
        return
    yield from _settings(current)
    for sentence in unknown_variables():
        yield Finding.warning("environment", sentence)
    yield from _schedules()
    try:
        for outbox in read_outboxes():
            yield _outbox(outbox, about := f"outbox {outbox.name}")
            if outbox.risk and not outbox.error:
                yield Finding.warning(about, outbox.risk)
    except PostroomError as error:
        yield Finding.problem("outbox", str(error), "correct the setting outbox")
    yield from _left_behind(current)
    yield from _broker(current)


def send_test_alert() -> Finding:
    """Imports the application, sends a test alert and returns the receiver's answer. It does not use the broker.
    Raises PostroomError if the settings cannot be read."""
    from .alert_delivery import send  # Django's system checks do without these
    from .alert_messages import AlertMessage

    if (app := runtime.current().configuration.app()) is not None:
        load_application(app)
    current = settings()
    if current.alerts is None:
        remedy = "set it to the URL of a webhook or a mail server"
        return Finding.problem("test alert", "it was not sent, because the setting alerts is missing", remedy)
    receipt = send(current.alerts, AlertMessage([], {}, current.dashboard_url))
    if receipt.accepted and not receipt.partial:
        return Finding.ok("test alert", receipt.answer)
    return Finding.problem(
        "test alert", receipt.answer, f"check the setting alerts, from {current.sources['alerts']}"
    )


def _settings(current: Settings) -> Iterator[Finding]:
    for name in SETTINGS:
        if name == "live_url" and current.live_secret is None:
            continue  # there are no live events
        value = getattr(current, name)
        if value not in (None, DJANGO):  # manage.py sets the application "django"
            yield Finding.ok("settings", f"{name} = {current.shown(name)} from {current.sources[name]}")
    if unused := unused_broker.warning(current):
        yield Finding.warning("settings", unused)
    elif current.sources["broker"] == current.sources["base_dir"] == "default":
        yield Finding.warning(
            "settings",
            "no setting names the broker, so a program that starts in another folder uses another file",
            'configure(broker="sqlite:///postroom.db") in your application: it means the folder of that module',
        )
    for unsafe in (diagnose_password_in_url(current), diagnose_secrets_file(current)):
        if unsafe is not None:
            yield unsafe


def _schedules() -> Iterator[Finding]:
    for name, assignment in registry.assignments().items():
        if assignment.schedule is not None and (found := find_doubt(assignment.schedule)):
            yield Finding.warning(f"schedule {name}", found.what, found.advice)


def diagnose_password_in_url(current: Settings) -> Finding | None:
    """Warns about a password in the broker's URL, because settings are printed and kept in version control."""
    if current.secrets is not None or current.database is not None or masked(current.broker) == current.broker:
        return None
    return Finding.warning(
        "settings",
        f"the broker's password is in its URL, from {current.sources['broker']}",
        "put it into a file of its own and name that in the setting secrets",
    )


def diagnose_secrets_file(current: Settings) -> Finding | None:
    """Checks that the secrets file can be read, but not by every user."""
    if current.secrets is None:
        return None
    path = Path(current.secrets)
    try:
        mode = path.stat().st_mode
    except OSError as error:
        return Finding.problem(
            "settings", f"the secrets file cannot be read: {error}", "create it, or correct the setting"
        )
    if not mode & 0o007:
        return None
    return Finding.warning("settings", f"every user may read the secrets in {path}", f"chmod o= {path}")


def _outbox(outbox: OutboxState, about: str) -> Finding:
    if outbox.make:
        return Finding.problem(about, "its tables are missing, so enqueueing in a transaction fails", outbox.make)
    if outbox.error:
        return Finding.problem(
            about, outbox.error, "" if outbox.risk else "start the database, or correct its settings"
        )
    depth, age = sum(each.depth for each in outbox.waiting.values()), outbox.age()
    what = "it is empty" if age is None else f"{pluralize(depth, 'job')} waiting, the oldest for {age:,.0f} s"
    severity = checks.judge_outbox(age, outbox.relays, OUTBOX_BOUNDS).level
    level = Finding.problem if severity is Level.CRITICAL else Finding.warning
    if outbox.relays is None:
        return level(about, what, "postroom worker: workers empty it; if one runs, its log says why not")
    if outbox.relays == 0:
        start = "postroom worker, which includes a relay; if one runs, its log says why it cannot reach the outbox"
        return level(about, f"{what}; no relay runs, so the jobs of a killed process stay there", start)
    if severity is not Level.OK:
        late = f"{what}, although {pluralize(outbox.relays, 'relay')} run"
        return level(about, late, "usually the broker does not accept it: the relay's log says why")
    return Finding.ok(about, f"{what}; {pluralize(outbox.relays, 'relay')} running")


def _left_behind(current: Settings) -> Iterator[Finding]:
    """Yields a warning for each other SQLite file of Postroom in the application's folder that has events or dead
    letters, and no consumer. It is probably a former broker."""
    from postroom.brokers.sqlite.diagnose import files_in

    for file in files_in(Path(current.base_dir)):
        url = f"sqlite:///{file}"
        if url == current.broker:
            continue
        old = new_broker(url)
        try:
            figures = [old.figures(queue) for queue in old.queues()]
        except BrokerError:
            continue  # not in use, so its state does not matter
        finally:
            old.close()
        if any(each.consumers for each in figures):
            continue  # another application uses it
        events = sum(each.ready + (each.delayed or 0) for each in figures)
        letters = sum(each.dead for each in figures)
        if events or letters:
            what = f"{pluralize(events, 'job')} and {pluralize(letters, 'dead letter')} are left in {url}"
            yield Finding.warning(
                "broker",
                f"{what}, which this application does not use",
                f"postroom move --from {url}, unless it is a copy",
            )


def _broker(current: Settings) -> Iterator[Finding]:
    try:
        broker = new_broker(current.broker, current.secrets, current.management)
        if not (yield from broker.diagnose([queue.name for queue in registry.queues()])):
            yield from diagnose_extensions(None)
            return
        started = time.monotonic()
        delayed = broker.delayed()
    except PostroomError as error:
        yield Finding.problem("broker", str(error))
        yield from diagnose_extensions(None)
        return
    took = time.monotonic() - started
    if took > SLOW:
        yield Finding.warning("broker", f"{broker.url} took {took:.1f} s to answer", "look at its load")
    else:
        yield Finding.ok("broker", f"{broker.url} answered in {1000 * took:.0f} ms")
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
            "queues", "none is declared and none is known to exist", "name the application with --app"
        )
    listed = list_queues_in_broker(broker, names, starting=registry.assignments())
    finder = ProblemFinder(broker)
    found = [problem for problem in finder.find(listed) if not _is_reported(problem)]
    affected = {queue for problem in found for queue in (problem.subject, problem.queue, *problem.queues)}
    bounds_of = declared_thresholds()
    for state in listed.queues:
        yield from _declared(state)
        yield from (_finding(problem, state) for problem in found if problem.subject == state.queue)
        if state.queue not in affected:
            yield from _without_problem(state, bounds_of(state.queue))
    yield from (_finding(problem, None) for problem in found if problem.subject not in names)
    if registry.queues() and (gaps := finder.not_checked()):  # without an application, an earlier finding has warned
        yield Finding.ok("queues", gaps)


def _is_reported(found: Problem) -> bool:
    """Returns whether an earlier finding covers this problem: that of an outbox, or a harmful policy if the
    management API is set, because the broker's diagnosis has then named all policies."""
    return found.state in OF_OUTBOXES or (found.state is CheckState.HARMFUL_POLICY and bool(settings().management))


def _finding(found: Problem, state: ListedQueue | None) -> Finding:
    """Converts a problem into a finding: a problem if it is critical or the queue has no figures, otherwise a
    warning. A missing queue or consumer while nothing waits, or another application's queue, is only a warning too.
    ``state`` is that of the problem's queue, or None if its subject is no listed queue."""
    is_grave = found.level is Level.CRITICAL or found.state is CheckState.NO_FIGURES
    if found.queues:
        about = found.subject
        is_idle = found.state in (CheckState.NO_CONSUMERS, CheckState.NO_QUEUE) and not found.count
        is_grave &= not is_idle
    elif state is None:
        about = "consumers" if found.subject == ALL_CONSUMERS else found.subject
        about = f"queue {about}" if found.state is CheckState.NO_QUEUE else about
    else:
        about = f"queue {state.queue}"
        idle = found.state in (CheckState.NO_CONSUMERS, CheckState.NO_QUEUE) and not (
            state.figures and state.figures.ready
        )
        is_foreign = not (state.queue in current().registry.assignments or state.error or is_abandoned(state.figures))
        is_grave &= not (idle or is_foreign)
    remedy = f"postroom help {found.state.value}" if found.remedy == "postroom doctor" else found.remedy
    return (Finding.problem if is_grave else Finding.warning)(about, found.sentence(private=True), remedy)


def _declared(state: ListedQueue) -> Iterator[Finding]:
    name, about = state.queue, f"queue {state.queue}"
    declared = current().registry.queues
    if not declared:
        return
    if name not in declared:
        yield Finding.warning(
            about, "it exists, and is not declared", "declare it again, unless it belongs to another application"
        )
        return
    if name not in current().registry.assignments:
        what = "this application has no job or handler for it"
        yield Finding.warning(about, what, f'@assign_queue("{name}"), unless another program serves it')
    if undecodable := find_decoding_problem(declared[name].payload):
        yield Finding.problem(about, undecodable, "change its payload type")


def _without_problem(state: ListedQueue, bounds: CheckThresholds) -> Iterator[Finding]:
    """Yields the findings about a queue that has no entry in the list of problems, such as one without a handler: a
    read error, a pause, dead letters, another project's consumer, or else that it is OK."""
    about, figures = f"queue {state.queue}", state.figures
    if state.error is not None:
        yield Finding.problem(about, state.error)
        return
    found = judge_queue(state, bounds)
    # Another program's consumers answer no questions, so nothing else is known.
    if found := [each for each in found if each.state in (CheckState.PAUSED, CheckState.DEAD_LETTERS)]:
        yield from (Finding.warning(about, each.what, each.remedy) for each in found)
        return
    if state.queue in current().registry.assignments and (other := find_other_project(state.reports, packages())):
        yield Finding.warning(about, describe_other_project(other), SHARED_REMEDY)
        return
    if figures is None:
        yield Finding.ok(about, "it does not exist yet; the first job or worker creates it")
    else:
        at_work = f", {describe_running(state.running)}" if state.running else ""
        yield Finding.ok(about, f"{figures.ready:,} ready, {pluralize(figures.consumers, 'worker')}{at_work}")
