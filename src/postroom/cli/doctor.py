"""Checks your settings, broker, queues and workers. Says what is wrong and how to fix it.

It prints ``ok``, ``warning`` or ``problem`` for each item, and changes no job. In Django, an unapplied migration is
a problem if it belongs to one of Postroom's apps, and otherwise a warning.
"""

import sys
from typing import Any

from postroom.base.finding import Finding
from postroom.base.text.printable import json_line, safe, safe_record
from postroom.operate.health.doctor import diagnose_application, send_test_alert

from .app_and_broker import settings_for
from .verbs import typed

COLOURS = {"ok": "32", "warning": "33", "problem": "31"}  # ANSI codes for green, yellow and red


def add_arguments(parser: Any) -> None:
    parser.add_argument("--json", action="store_true", help="print one JSON object per finding")
    parser.add_argument("--test-alert", action="store_true", help="only send a test alert, and show the answer")


def run(args: Any) -> int:
    """Prints the findings, and returns exit status 1 if any is a problem."""
    settings_for(args)
    problems = 0
    findings = [send_test_alert()] if args.test_alert else diagnose_application()
    for finding in findings:
        problems += finding.level == "problem"
        print(json_line(finding) if args.json else _line(finding), flush=True)
    return int(problems > 0)


def _line(finding: Finding) -> str:
    level = f"{finding.level:8}"
    if sys.stdout.isatty():
        level = f"\x1b[{COLOURS[finding.level]}m{level}\x1b[0m"
    line = f"{level} {safe(finding.about)}: {safe_record(finding.what)}"
    return f"{line}\n         next step: {safe_record(typed(finding.remedy))}" if finding.remedy else line
