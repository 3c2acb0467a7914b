"""Generated flows are replayed by workers with different hash seeds, and after small edits. Each step gets its own
result, or the flow raises ``FlowChanged``."""

import json
import os
import random
import subprocess
import sys
from collections import Counter

import pytest

from tests import long_runs

APPLICATION = """
from functools import partial
from pathlib import Path
from postroom import flow

wrong = {}

def work(label: str) -> str:
    with Path("effects").open("a") as file:
        file.write(label + (" after a wrong result" if wrong.get(label.split()[0]) else "") + "\\n")
    return label

def letters(text: str) -> set[str]:
    return set(text)

def expect(label, result):
    if result != label:
        wrong[label.split()[0]] = f"{label} has got the result of {result}"

def in_helper(run, label):
    return run.step(lambda: work(label))

@flow(max_attempts=1)
def play(run, number: int) -> str:
    wrong.pop(str(number), None)
    globals()[f"program_{number}"](run)
    return wrong.get(str(number), "")
"""
STEPS = [
    "run.step(work, {label})",
    "run.step(partial(work, {label}))",
    "run.step(lambda: work({label}))",
    "in_helper(run, {label})",
    "run.all(partial(work, {label}))[0]",
]
LOOP_STEPS = [*STEPS[:4], "run.step(lambda label={label}: work(label))"]
COLLECTIONS = [
    "list({text!r})",
    "run.step(letters, {text!r} + {site!r}) - set({site!r})",
    "set({text!r})",
]
WAITS = ["first", "second"]


class Program:
    """The statements of a flow's function, each as its lines. Every step has a label of its own."""

    def __init__(self, number, draw):
        self.number, self.draw, self.sites = number, draw, 0
        self.statements = [self.statement() for _ in range(draw.randint(2, 5))]
        places = sorted(draw.randint(1, len(self.statements)) for _ in WAITS)
        for place, name in reversed(list(zip(places, WAITS, strict=True))):
            self.statements.insert(place, [f"run.wait_for({name!r})"])
        self.is_edited = False

    def statement(self):
        self.sites += 1
        site, draw = str(self.sites), self.draw
        kind = draw.choice(["step", "step", "loop", "loop", "each"])
        if kind == "step":
            label = repr(f"{self.number} {site}")
            return [f"expect({label}, {draw.choice(STEPS).format(label=label)})"]
        text = "".join(draw.sample("abcdefgh", draw.randint(1, 4)))
        items = draw.choices(COLLECTIONS, [3, 3, 2 if kind == "loop" else 1])[0].format(text=text, site=site)
        label = f"f'{self.number} {site} {{item}}'"
        if kind == "loop":
            step = draw.choice(LOOP_STEPS).format(label="label")
            return [f"for item in {items}:", f"    label = {label}", f"    expect(label, {step})"]
        opening, closing = "{}" if items.startswith("set") else "[]"
        return [
            f"labels = {opening}{label} for item in {items}{closing}",
            "for label, result in zip(labels, run.each(work, labels)):",
            "    expect(label, result)",
        ]

    def edit(self):
        statements, draw = self.statements, self.draw
        place = draw.randrange(len(statements) - 1)
        match draw.choice(["none", "patch", "insert", "remove", "swap", "items"]):
            case "none":
                return
            case "patch":
                lines = [f"    {line}" for line in self.statement()]
                statements.insert(place, ["if run.patched('new'):", *lines])
                return
            case "insert":
                statements.insert(place, self.statement())
            case "remove":
                del statements[place]
            case "swap":
                statements[place : place + 2] = statements[place + 1], statements[place]
            case "items":
                statements[place] = [line.replace("list('", "list('z") for line in statements[place]]
        self.is_edited = True

    @property
    def source(self):
        return f"def program_{self.number}(run):\n" + "".join(
            f"    {line}\n" for lines in self.statements for line in lines
        )

    @property
    def has_plain_set(self):
        return " in set(" in self.source


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(long_runs.size(1, 20)))
def test_each_step_gets_its_own_result_or_the_flow_is_refused(tmp_path, seed):
    draw = random.Random(seed)
    programs = [Program(number, draw) for number in range(200)]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("POSTROOM_")}
    environment |= {"POSTROOM_BROKER": f"sqlite:///{tmp_path}/postroom.db", "PYTHONDONTWRITEBYTECODE": "1"}

    def python(*arguments, hash_seed=0):
        variables = environment | {"PYTHONHASHSEED": str(hash_seed)}
        return subprocess.run(
            [sys.executable, *arguments], cwd=tmp_path, env=variables, check=True, capture_output=True
        )

    def for_all(expression):
        code = f"import json, postroom; from shop import play; print(json.dumps([{expression} for n in range(200)]))"
        return json.loads(python("-c", code).stdout)

    def deploy():
        (tmp_path / "shop.py").write_text("\n".join([APPLICATION, *(program.source for program in programs)]))

    def work(hash_seed):
        python("-m", "postroom", "worker", "--app", "shop", "--until-empty", hash_seed=hash_seed)

    deploy()
    for_all("play.with_options(job_id=str(n)).enqueue(n)")
    work(1)
    for_all("postroom.notify_flow(play, str(n), 'first')")
    work(2)
    old_sources = [program.source for program in programs]
    for program in programs:
        program.edit()
    deploy()
    for_all("postroom.notify_flow(play, str(n), 'second')")
    work(3)

    effects = Counter((tmp_path / "effects").read_text().splitlines())
    outcomes = for_all("((status := play.status(str(n))).state, status.result, status.error)")
    for program, old_source, (state, wrong_result, error) in zip(programs, old_sources, outcomes, strict=True):
        story = f"{state}: {wrong_result or error}\n{old_source}\n{program.source}"
        own_effects = {label: count for label, count in effects.items() if label.split()[0] == str(program.number)}
        assert not [label for label, count in own_effects.items() if count > 1 or "wrong" in label], story
        if state == "done":
            assert not wrong_result, story
        else:
            assert "FlowChanged" in error or "sorted(" in error, story
            assert program.is_edited or program.has_plain_set or " in set(" in old_source, story
    assert Counter(state for state, _, _ in outcomes).keys() == {"done", "dead"}
