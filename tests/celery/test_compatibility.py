"""The classification covers the installed Celery, and the manual shows it."""

import inspect
import re
from pathlib import Path
from typing import get_args

import celery
from celery.app import autoretry

from postroom.celery.compatibility import GROUPS, UNKNOWN, Kind, Support, classify
from postroom.celery.usage import defined

PAGE = Path(__file__).parents[2] / "docs/reference/celery.md"
KINDS = get_args(Kind)


def test_everything_that_celery_declares_is_classified():
    names = list(defined())
    assert {("setting", "task_acks_late"), ("task option", "throws"), ("signal", "task_prerun")} < set(names)
    assert [each for each in names if classify(*each) is UNKNOWN] == []


def test_what_celery_reads_without_declaring_it_is_honoured():
    """``doctor`` cannot enumerate these names, so one that is not honoured must be added to ``defined``."""
    source = "".join(path.read_text() for path in Path(celery.__file__).parent.rglob("*.py"))
    settings = re.findall(r"""app\.conf\.get\(\s*['"](\w+)['"]""", source)
    options = re.findall(r"getattr\(task, '(\w+)'", inspect.getsource(autoretry))
    options += set(inspect.signature(celery.Celery._task_from_fun).parameters) - {"self", "fun", "options"}
    names = {*(("setting", each) for each in settings), *(("task option", each) for each in options)}
    assert {("setting", "CELERY_DB_REUSE_MAX"), ("task option", "retry_jitter"), ("task option", "bind")} < names
    assert [each for each in names - set(defined()) if classify(*each).support is not Support.HONOURED] == []


def test_each_name_has_one_group_and_each_unsupported_one_has_advice():
    for group in GROUPS:
        assert bool(group.instead) == (group.support is Support.UNSUPPORTED)
        assert [name for kind in KINDS for name in group.names(kind) if classify(kind, name) is not group] == []


def row(group):
    lists = {kind: ", ".join(f"`{name}`" for name in group.names(kind)) for kind in KINDS}
    names = "<br>".join(f"{kind}s: {listed}" for kind, listed in lists.items() if listed)
    cells = [names, group.reason, group.instead, "fails" if group.is_problem else "warns"]
    return f"| {' | '.join(cells)} |"


def test_the_manual_lists_what_is_unsupported():
    section = PAGE.read_text().split("\n## Unsupported\n")[1].split("\n## ")[0]
    shown = [line.replace("`", "") for line in section.splitlines() if line.startswith("|")][2:]
    assert shown == [row(group).replace("`", "") for group in GROUPS if group.support is Support.UNSUPPORTED]
