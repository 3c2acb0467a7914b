"""Runs the worked example in the explanation of lines."""

import doctest
from pathlib import Path

import postroom.brokers.lines
from postroom.base.policy.key_rules import KeyRules, Throttle
from postroom.base.wire import headers as h
from postroom.brokers.lines.controls import LineLimits
from postroom.brokers.lines.events import Arrival
from postroom.brokers.lines.lines import Lines
from postroom.brokers.lines.rows import Line

README = Path(postroom.brokers.lines.__file__).with_name("README.md")


def job(number, customer):
    return Arrival(number, {h.LIMIT_KEY: customer}, published=number, ready_at=number)


def show(lines):
    rows = lines._tree.rows.used
    named = {name[1:]: row for name, row in sorted(rows.items()) if isinstance(row, Line)}
    for name, line in {"queue": lines.head.root, **named}.items():
        for fifo in line.waiting.values():
            print(f"{name}:", *(entry if isinstance(entry, int) else entry[1:] for entry in fifo.front + fifo.back))


def test_the_example_in_the_readme_prints_what_it_shows():
    lines = Lines(None, LineLimits(None, KeyRules(Throttle(at_once=1, by_key=True)), version=0), None)
    text = README.read_text().replace("```\n", "\n")
    example = doctest.DocTestParser().get_doctest(text, {"lines": lines, "job": job, "show": show}, "lines", None, 0)
    failed, attempted = doctest.DocTestRunner().run(example)
    assert (failed, attempted) == (0, 9)
