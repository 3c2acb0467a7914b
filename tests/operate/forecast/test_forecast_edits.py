"""Applies generated edits to an application with stored work. A worker must then do what the check has predicted."""

from random import Random

import pytest

from tests.long_runs import size
from tests.operate.forecast.releases import Releases
from tests.project import Project

COUNT = 24
"""How many jobs, and how many flows, an application has. Each has one piece of stored work, and gets one edit."""

JOB_EDITS = [
    {},
    {"is_deleted": True},
    {"suffix": "_new"},
    {"suffix": "_new", "options": "formerly='NAME'"},
    {"suffix": "_new", "options": "formerly='NAME'", "parameters": "order: str, note: str"},
    {"parameters": "order: str, note: str"},
    {"parameters": "order: float, note: str"},
    {"parameters": "order: int"},
    {"parameters": "number: int, note: str"},
    {"parameters": "order: int, note: str, shop: int"},
    {"parameters": "order: int, note: str, shop: int = 1"},
    {"parameters": "number: int", "options": "version=2, upgrade=lambda old, _: {'number': old['order']}"},
    {"parameters": "number: int", "options": "version=2, upgrade=lambda old, _: {'number': old['note']}"},
    {"parameters": "number: int", "options": "version=2, upgrade=lambda old, _: old['missing']"},
]
STEPS = ["step(charge, 1)", "step(reserve, 2)", "step(limited, 3)", "each(pack, [4, 5])", "sleep(0)"]
FUNCTIONS = """
def charge(number: int) -> int: return number
def reserve(number: int) -> int: return number
def pack(number: int) -> int: return number
def added(number: int) -> int: return number

@job(limit=5)
def limited(number: int) -> int: return number
"""


def job_code(
    name: str,
    prefix: str,
    queue: str,
    *,
    parameters: str = "order: int, note: str",
    options: str = "",
    suffix: str = "",
    is_deleted: bool = False,
) -> str:
    if is_deleted:
        return ""
    options = options.replace("NAME", name)
    return f"@job({queue}{options})\n{prefix}def {name}{suffix}({parameters}): record({name!r})\n"


def flow_code(name: str, steps: list[str], parameters: str, *, is_async: bool) -> str:
    call = "await run." if is_async else "run."
    lines = [f"{call}{step}" for step in [*steps, "wait_for('go')", f"step(record, {name!r})"]]
    lines = [f"if run.patched('new'): {call}step(added, 0)" if line.endswith("PATCH") else line for line in lines]
    head = f"async def {name}(run: AsyncRun, {parameters})" if is_async else f"def {name}(run: Run, {parameters})"
    return f"@flow(max_attempts=1)\n{head}:\n" + "".join(f"    {line}\n" for line in lines)


def edit_flow(random: Random, steps: list[str]) -> tuple[list[str], str]:
    """Returns the steps and the parameters after one edit."""
    place = random.randrange(len(steps))
    before, step, after = steps[:place], steps[place], steps[place + 1 :]
    edited_steps = [
        steps,
        [*before, *after],
        [*before, "step(added, 0)", step, *after],
        [*before, "PATCH", step, *after],
        [*before, step.replace("1", "9").replace("3", "9").replace("5", "9"), *after],
        [*before, "step(added, 1)", *after],
        [*before, *after, step],
        [*steps, "step(added, 0)"],
    ]
    edited_parameters = ["order: str", "order: int, shop: int", "order: int, shop: int = 1"]
    edits = [(each, "order: int") for each in edited_steps] + [(steps, each) for each in edited_parameters]
    return random.choice(edits)


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(size(1, 30)))
def test_a_worker_does_what_was_predicted(local: Project, seed: int) -> None:
    random = Random(seed)
    old_code = new_code = FUNCTIONS
    jobs = [f"job{number}" for number in range(COUNT)]
    flows = [f"flow{number}" for number in range(COUNT)]
    for name in jobs:
        prefix, queue = random.choice(["", "async "]), random.choice(["", "queue='shared', "])
        queue = "" if prefix else queue
        old_code += job_code(name, prefix, queue)
        new_code += job_code(name, prefix, queue, **random.choice(JOB_EDITS))  # type: ignore[arg-type]
    for name in flows:
        steps, is_async = random.sample(STEPS, 3), random.random() < 0.3
        old_code += flow_code(name, steps, "order: int", is_async=is_async)
        new_code += flow_code(name, *edit_flow(random, steps), is_async=is_async)
    releases = Releases(local)
    releases.write(old_code)
    releases.run("\n".join(f"{name}.with_options(job_id='one').enqueue(7)" for name in flows))
    releases.work()
    releases.run("\n".join(f"{name}.enqueue(7, 'fragile')" for name in jobs))
    releases.write(new_code)

    findings = releases.check()["findings"]
    releases.run("\n".join(f"notify_flow({name}, 'one', 'go')" for name in flows))
    releases.work()

    doomed = {finding["job"].removesuffix("_new") for finding in findings if finding["level"] == "CRITICAL"}
    doubtful = {finding["job"].removesuffix("_new") for finding in findings} - doomed
    failed = {*jobs, *flows} - set(releases.effects())
    assert failed - doubtful == doomed, new_code
    assert len(doubtful) <= COUNT // 3
    assert set() < doomed.intersection(jobs) < set(jobs)
    assert set() < doomed.intersection(flows) < set(flows)
