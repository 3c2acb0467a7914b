"""The part of ``postroom check`` that runs ``deploy``, and prints its findings."""

from typing import Any

from postroom.base.formatting import pluralize
from postroom.base.policy.checks import Level
from postroom.base.problem import with_cause
from postroom.base.system.standard_output import stdout_to_stderr
from postroom.base.text.printable import json_line, safe, show
from postroom.errors import PostroomError
from postroom.operate.forecast.report import DeployFinding, Fault, Forecast, FormerName, Work
from postroom.operate.forecast.stored_work import forecast_deploy

from .app_and_broker import application_for, broker_for
from .errors import UsageError
from .output import ProgressCounter
from .verbs import typed

_FAULTS = {
    Fault.JOB_GONE: "whose job no longer exists",
    Fault.WRONG_ARGUMENTS: "whose arguments no longer fit",
    Fault.WRONG_COST: "whose cost is invalid or too large",
    Fault.FLOW_CHANGED: "that cannot continue",
    Fault.NOT_REPLAYED: "that could not be checked to the end",
}


def check_deploy(args: Any) -> int:
    """Prints the forecast, and returns the exit status."""
    if args.cron is not None or args.cron_read is not None:
        raise UsageError("run postroom check deploy once before a restart, without --cron and --cron-read")
    forecast = _forecast(args)
    if args.json:
        show(json_line(_as_json(forecast)))
    else:
        show("\n".join(_lines(forecast)))
    return forecast.level


def _forecast(args: Any) -> Forecast:
    try:
        application_for(args)
        broker = broker_for(args)
        with ProgressCounter("calls and flows checked") as progress, stdout_to_stderr():  # A flow may print.
            return forecast_deploy(broker, args.names, progress)
    except PostroomError as error:
        forecast = Forecast()
        forecast.add_gap(Level.UNKNOWN, with_cause("The check cannot run.", str(error)))
        return forecast


def _as_json(forecast: Forecast) -> dict[str, Any]:
    return {
        "level": forecast.level.name,
        "checked": {work.value: forecast.checked[work] for work in Work},
        "findings": forecast.findings,
        "gaps": forecast.gaps,
        "formerly": forecast.former_names,
    }


def _lines(forecast: Forecast) -> list[str]:
    findings = forecast.findings
    problems = [(finding.level, _headline(finding)) for finding in findings]
    problems += [(gap.level, gap.what) for gap in forecast.gaps]
    summary = f"this code fits the stored work: {_describe_counts(forecast.checked) or 'there is none'}"
    if problems:
        summary = next(text for level, text in problems if level == forecast.level.name)
    if len(problems) > 1:
        summary += f" (and {len(problems) - 1} more)"
    details = []
    for finding in findings:
        example = f"{finding.example}: {finding.error}" if finding.error else finding.example
        details += [f"{finding.level}: {_headline(finding)} [{finding.fault}]"]
        details += [f"  example: {example}", f"  fix: {finding.fix}"]
    details += [f"{gap.level}: {gap.what}" for gap in forecast.gaps]
    details += map(_describe_former_name, forecast.former_names)
    measures = f"'checked'={forecast.checked.total()} 'affected'={sum(finding.count for finding in findings)}"
    return [f"POSTROOM DEPLOY {forecast.level.name} - {_plain(summary)} | {measures}", *map(_plain, details)]


def _headline(finding: DeployFinding) -> str:
    step = f", at the step {finding.step}" if finding.step else ""
    return f"{finding.job}: {pluralize(finding.count, finding.work)} {_FAULTS[finding.fault]}{step}"


def _describe_counts(counts: dict[Any, int]) -> str:
    return ", ".join(pluralize(count, noun) for noun, count in counts.items())


def _describe_former_name(former: FormerName) -> str:
    subject = f'OK: {former.job}: formerly="{former.name}"'
    if former.used_by:
        return f"{subject} must stay, for {_describe_counts(former.used_by)}."
    if former.has_records:
        return f"{subject} is needed only until the results, or the ids of once=True, under that name have expired."
    if former.can_go is None:
        return f"{subject} is not needed by the work that could be read."
    return f"{subject} can go, once no running program uses that name."


def _plain(text: str) -> str:
    """Returns the text in one line, without ``|``, which would begin Nagios's performance data."""
    return safe(typed(text).replace("\n", " ")).replace("|", "/")
