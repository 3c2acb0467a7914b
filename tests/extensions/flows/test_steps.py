"""A flow's tenants take turns in each of its steps, or a warning says where they do not."""

from functools import partial

import pytest

from postroom import AsyncRun, Queue, Run, assign_queue, flow, job
from postroom.extensions.flows.steps import warn_once
from tests.extensions.flows.effects import effects

FAIR = {"fair_by": "tenant"}
LIMITED = {"limit_by": "tenant", "limit": 2}


@pytest.fixture(autouse=True)
def forget_warnings():
    warn_once.cache_clear()


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


def convert(tenant: str) -> None:
    effects.append(tenant)


def convert_as_job(tenant: str) -> None:
    effects.append(tenant)


def declare_step(kind, options):
    """Returns a step that waits in the queue ``rows``, and takes ``{"tenant": …}`` or the tenant itself."""
    if kind == "queue":
        queue = Queue("rows", dict, **options)
        assign_queue(queue)(lambda event: effects.append(event["tenant"]))
        return queue
    if kind == "child flow":
        return flow("rows", **options)(lambda run, tenant: effects.append(tenant))
    if kind == "shared queue":
        return job("row", queue=Queue("rows", **options))(lambda tenant: effects.append(tenant))
    return job("rows", **options)(lambda tenant: effects.append(tenant))


def run_imports(postroom, step, options):
    """Runs a large import of the tenant "a", and then a small one of "b"."""

    @flow(**options)
    def import_file(run: Run, tenant: str, rows: int) -> None:
        argument = {"tenant": tenant} if isinstance(step, Queue) else tenant
        run.each(step, [argument] * rows)

    import_file.enqueue("a", 12)
    import_file.enqueue("b", 2)
    postroom.drain()
    assert len(effects) == 14


KINDS = ["job", "shared queue", "child flow", "queue"]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("option", "options"), [("fair_by", FAIR), ("limit_by", LIMITED)])
def test_a_step_that_the_flows_key_does_not_reach_is_reported_once(postroom, caplog, kind, option, options):
    run_imports(postroom, declare_step(kind, {"rate": "10/s"}), options)
    assert effects[-2:] == ["b", "b"]
    assert warnings_in(caplog) == [
        f"import_file has {option}, which does not apply to its steps in the queue rows. One tenant's backlog there "
        "delays all other tenants. Pass the tenant to rows, and give it its own fair_by, or limit_by with a limit"
    ]


@pytest.mark.parametrize("kind", KINDS)
def test_a_step_with_its_own_key_takes_turns_without_a_warning(postroom, caplog, kind):
    run_imports(postroom, declare_step(kind, FAIR), FAIR)
    assert effects[:8].count("b") == 2
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("is_job", [False, True])
@pytest.mark.parametrize("options", [FAIR, {"limit_by": "tenant"}], ids=str)
def test_a_step_in_the_flows_own_queue_takes_turns_without_a_warning(postroom, caplog, is_job, options):
    step = job(convert_as_job) if is_job else convert
    run_imports(postroom, step, options)
    assert effects[:8].count("b") == 2
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("kind", [*KINDS, "function"])
def test_a_limit_for_each_tenant_gets_no_warning(postroom, caplog, kind):
    """``drain`` ignores limits and their turns, so the order shows nothing here."""
    step = convert if kind == "function" else declare_step(kind, LIMITED)
    run_imports(postroom, step, LIMITED)
    assert warnings_in(caplog) == []


def test_a_flow_without_a_key_gets_no_warning(postroom, caplog):
    run_imports(postroom, declare_step("job", {"rate": "10/s"}), {"limit": 2})
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("way", ["step", "all"])
def test_the_other_ways_to_call_a_job_warn_too(postroom, caplog, way):
    step = declare_step("job", {"rate": "10/s"})

    @flow(**FAIR)
    async def import_file(run: AsyncRun, tenant: str) -> None:
        if way == "step":
            await run.step(step, tenant)
        else:
            await run.all(partial(convert, tenant), partial(step, tenant))

    import_file.enqueue("a")
    postroom.drain()
    [warning] = warnings_in(caplog)
    assert "does not apply to its steps in the queue rows" in warning
