"""Lists all problems, or checks workers, queues, the outbox, live servers or a deploy, as a Nagios plugin.

The exit status is 0 for OK, 1 for WARNING, 2 for CRITICAL, and 3 for UNKNOWN or wrong usage. The first line has the
performance data. A message names the queue, the problem, the state in brackets, and the command to run next. Each
check of queues reports some of the problems that ``problems`` finds.

``problems`` is OK if the dashboard lists no problem.

``consumers`` checks that each queue whose jobs the application can run has a worker and is not paused.

``queues`` checks that the waiting jobs will be finished soon, workers make progress, not every job fails, there are
no dead letters, and no schedule, flow or pause is overdue.

``worker`` checks that the workers respond and receive the jobs that wait for them, no job has run for longer than
half of its timeout, few attempts fail, no executor leaks memory, and deploys cut off no job.

``outbox`` is OK if no job has waited there for long, and a relay runs.

``live`` is OK if the live servers respond and are receiving from the broker.

``deploy`` tries this code on the stored work. Run it from the new release, before you restart the workers. It is
CRITICAL for waiting calls and stored schedules whose job is gone or whose arguments no longer fit, and for unfinished
flows that no longer match their checkpoints. Dead letters only warn. It runs no job or step, and writes nothing.
"""

import argparse
import os
import re
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from msgspec import structs

from postroom.base.formatting import describe_duration, pluralize
from postroom.base.policy.checks import SEVERITY, CheckState, CheckThresholds, Level
from postroom.base.problem import Problem, broker_problem, cannot_check, with_cause
from postroom.base.text.printable import safe, show
from postroom.base.text.shell import shell_command
from postroom.core.queues import registry
from postroom.core.runtime.runtime import new_broker, settings
from postroom.errors import BrokerError, PostroomError
from postroom.operate.health.queue_checks import check_queues
from postroom.operate.health.queue_state import declared_thresholds
from postroom.operate.health.service_checks import (
    OUTBOX_BOUNDS,
    CheckResult,
    Measure,
    check_live_servers,
    check_outbox,
)
from postroom.operate.import_application import load_application
lazy from postroom.brokers.sqlite.faults import usable

from .app_and_broker import broker_for, settings_for
from .errors import UsageError
from .input import add_seconds, address, duration
from .verbs import typed
lazy from .check_deploy import check_deploy

MAX_AGE = 600.0  # seconds after which the result in a file of --cron is outdated
MAX_NAMED_QUEUES = 3


def add_arguments(parser: Any) -> None:
    parser.add_argument(
        "what",
        nargs="?",
        default="problems",
        choices=("problems", "consumers", "queues", "worker", "outbox", "live", "deploy"),
        help="what to check; by default problems",
    )
    parser.add_argument(
        "names",
        metavar="Q",
        nargs="*",
        help="only these queues; most general problems are then left out. For live: [HOST:]PORT of each live "
        "server; by default the one on this machine",
    )
    parser.add_argument("--json", action="store_true", help="only for deploy: print the result as one JSON object")
    parser.add_argument(
        "--burst",
        metavar="W,C",
        type=_parse_thresholds,
        help="WARNING and CRITICAL thresholds for the estimated drain time of a new backlog; by default "
        "the job's own, or 2m,4m",
    )
    parser.add_argument(
        "--steady",
        metavar="W,C",
        type=_parse_thresholds,
        help="the same for an older backlog; by default the job's own, or 30s,1m",
    )
    steady_after_help = "a backlog counts as a burst if the queue was empty within this time"
    add_seconds(parser, "--steady-after", CheckThresholds().steady_after, steady_after_help)
    add_seconds(
        parser,
        "--stuck",
        CheckThresholds().stuck,
        "how long workers may finish none of the waiting jobs before the queue can be reported as stuck, which "
        "is CRITICAL (longer for slow or rate-limited queues)",
    )
    parser.add_argument(
        "--dead",
        metavar="N",
        type=_count,
        default=CheckThresholds().dead,
        help="WARNING if there are more dead letters than this; %(default)s by default",
    )
    warning, critical = OUTBOX_BOUNDS
    add_seconds(parser, "--warning", warning, "only for outbox: WARNING if a job has waited longer")
    add_seconds(
        parser,
        "--critical",
        critical,
        "only for outbox: CRITICAL after this wait, or after --warning if no relay runs",
    )
    parser.add_argument(
        "--cron",
        metavar="FILE",
        help="also write the result into a file, as EPOCH|STATUS|STATE|TEXT. With -, print that line instead of the "
        "usual output",
    )
    parser.add_argument(
        "--cron-read", metavar="FILE", help="check nothing, and print the result in such a file; - is standard input"
    )
    add_seconds(parser, "--max-age", MAX_AGE, "with --cron-read: an older file is UNKNOWN")


def run(args: Any) -> int:
    if args.what == "deploy":
        return check_deploy(args)
    if args.json:
        raise UsageError("--json is only for postroom check deploy")
    if args.cron_read is not None:
        if args.cron is not None:
            raise UsageError("give --cron to write a file, or --cron-read to read one")
        status, text = _read_cron_file(args.cron_read, args.what, args.max_age)
        show(text)
        return status
    outcome = _run_check(args)
    head, *details = _format_result(args.what, outcome)
    if args.cron == "-":
        show(_cron_line(outcome.level, head), end="")
        return outcome.level
    if args.cron is not None:
        try:
            _write_cron_file(Path(args.cron), outcome.level, head)
        except OSError as error:
            reason = with_cause(f"The result cannot be written to {args.cron}.", str(error))
            outcome = CheckResult([cannot_check("all queues", reason, remedy="")], [])
            head, *details = _format_result(args.what, outcome)
    show("\n".join([head, *details]))
    return outcome.level


def _run_check(args: Any) -> CheckResult:
    """Runs the chosen check. If it raises PostroomError, the result has that error as its only problem."""
    service_checks = {"outbox": _check_outbox, "live": _check_live_servers}
    check = service_checks.get(args.what, _check_queues)
    try:
        return check(args)
    except PostroomError as error:
        subject = args.what if args.what in service_checks else _subject(args.names)
        description = with_cause("The check cannot run.", str(error))
        if isinstance(error, BrokerError):
            description = _explain_forbidden_file()
        if not description:
            return CheckResult([broker_problem(str(error), subject)], [])
    return CheckResult([cannot_check(subject, description)], [])


def _subject(queues: list[str]) -> str:
    """Returns the subject for a status that concerns these queues, or all queues."""
    names = queues or [queue.name for queue in registry.queues()]
    if not names:
        return "all queues"
    ellipsis = " …" if len(names) > MAX_NAMED_QUEUES else ""
    return ", ".join(names[:MAX_NAMED_QUEUES]) + ellipsis


def _check_queues(args: Any) -> CheckResult:
    broker = broker_for(args)  # This imports the application, which declares the bounds.
    get_thresholds = declared_thresholds()

    def bounds(queue: str) -> CheckThresholds:
        thresholds = get_thresholds(queue)
        return structs.replace(
            thresholds,
            burst=args.burst or thresholds.burst,
            steady=args.steady or thresholds.steady,
            steady_after=args.steady_after,
            stuck=args.stuck,
            dead=args.dead,
        )

    return check_queues(broker, args.what, args.names, bounds)


def _check_outbox(args: Any) -> CheckResult:
    if args.warning > args.critical:
        raise UsageError("--warning must not be above --critical")
    current = settings_for(args)
    if current.app is not None:
        load_application(current.app)
    return check_outbox(args.names, (args.warning, args.critical))


def _check_live_servers(args: Any) -> CheckResult:
    try:
        addresses = [address(name) for name in args.names]
    except argparse.ArgumentTypeError as error:
        raise UsageError(f"which live server? {error}") from None
    current = settings_for(args)
    if current.app is not None and not addresses:
        load_application(current.app)
        if settings().live_secret is None:
            message = "Live events are not used, because the setting live_secret is missing."
            return CheckResult([Problem(Level.OK, CheckState.FINE, "live events", message)], [], "not used")
    return check_live_servers(addresses or [("127.0.0.1", settings().live_port)])


def _explain_forbidden_file() -> str:
    """Returns advice if this user has no permission to use the SQLite file, and otherwise an empty string."""
    file = new_broker(settings().broker).file
    if file is None or usable(str(file)):
        return ""
    try:
        file.stat()
    except FileNotFoundError:
        return ""
    except OSError:
        pass  # this user may not enter its folder
    return (
        f"This user may not use {file}. Run the check as the workers' user (sudo -u USER). Or let cron run it, and "
        "read the result with --cron-read (see postroom deploy cron and postroom deploy nagios)."
    )


def _format_result(check_name: str, outcome: CheckResult) -> list[str]:
    statuses = sorted(outcome.statuses, key=lambda status: -SEVERITY.index(status.level))
    text = outcome.fine or pluralize(len({status.subject for status in statuses}), "queue")
    if problems := [status for status in statuses if status.level]:
        others = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
        text = f"{_format_status(problems[0])}{others}"
    head = f"POSTROOM {check_name.upper()} {outcome.level.name} - {text}"
    perfdata = " ".join(_format_measure(measure) for measure in outcome.measures if measure.value is not None)
    details = [f"{status.level.name}: {_format_status(status)}" for status in statuses]
    return [f"{head} | {perfdata}" if perfdata else head, *details]


def _format_status(status: Problem) -> str:
    """Returns a status in one line, with its subject, state and remedy. Values from payloads are left out, because a
    monitoring system passes the text on."""
    text = f"{status.subject}: {status.sentence()} [{status.state.value}]"
    if status.remedy:
        text += f"; next: {status.remedy}"
    return _one_line(typed(text))


def _one_line(text: str) -> str:
    """Returns the text in one line, with control characters escaped and ``/`` for ``|``, which would begin Nagios's
    performance data."""
    return safe(" ".join(text.split())).replace("|", "/")


def _format_measure(measure: Measure) -> str:
    bounds = "" if measure.bounds is None else f";{measure.bounds[0]:g};{measure.bounds[1]:g}"
    value = f"{measure.value:.6g}"
    if "e" in value:  # Nagios reads no exponent
        value = f"{measure.value:.0f}"
    return f"'{measure.label}'={value}{measure.unit}{bounds}"


def _cron_line(level: Level, head: str) -> str:
    return f"{int(time.time())}|{level.value}|{level.name}|{head.replace('|', '/')}\n"


def _write_cron_file(path: Path, level: Level, head: str) -> None:
    """Atomically replaces the file with the line ``epoch|status|STATE|text``. Raises OSError."""
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with os.fdopen(descriptor, "w") as file:
            file.write(_cron_line(level, head))
        Path(name).chmod(0o644)  # its reader is usually another user
        Path(name).replace(path)
    except BaseException:
        Path(name).unlink(missing_ok=True)
        raise


def _read_cron_file(path: str, check_name: str, max_age: float) -> tuple[int, str]:
    try:
        line = sys.stdin.read() if path == "-" else Path(path).read_text()
        stamp, status, _, text = line.rstrip("\n").split("|", 3)
        age = time.time() - int(stamp)
        level = Level(int(status))
    except (OSError, ValueError) as error:
        return _report_unusable_file(
            check_name, with_cause(f"{path} cannot be read. Install what `postroom deploy cron` prints.", str(error))
        )
    if age > max_age:
        return _report_unusable_file(
            check_name, f"The current state is unknown. {path} was last written {describe_duration(age)} ago."
        )
    return level.value, _restore_performance_data(text)


def _restore_performance_data(text: str) -> str:
    """Puts ``|`` back before the measures. The file has ``/`` there, because ``|`` separates its fields."""
    return re.sub(r" /((?: '[^']+'=\S+)+)$", r" |\1", text)


def _report_unusable_file(check_name: str, reason: str) -> tuple[int, str]:
    status = Problem(
        Level.UNKNOWN, CheckState.OLD_FILE, "all queues", reason, shell_command(t"postroom check {check_name}")
    )
    return Level.UNKNOWN.value, f"POSTROOM {check_name.upper()} UNKNOWN - {_format_status(status)}"


def _parse_thresholds(text: str) -> tuple[float, float]:
    try:
        warning, critical = (duration(part) for part in text.split(","))
    except ValueError:
        raise argparse.ArgumentTypeError("give two durations, for warning and critical, such as 30,2m") from None
    if warning > critical:
        raise argparse.ArgumentTypeError("the first number, for a warning, must not be above the second")
    return warning, critical


def _count(text: str) -> int:
    number = int(text)
    if number < 0:
        raise argparse.ArgumentTypeError("give an integer, 0 or more")
    return number
