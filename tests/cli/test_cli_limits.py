"""``postroom limits``, and ``--key`` of ``pause`` and ``resume``."""

import json
import re
import time
from contextlib import closing

import pytest

from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect

APP = """
from postroom import job

@job(limit=2, limit_by="tenant")
def sync(tenant: int) -> None: ...
"""


@pytest.mark.medium
def test_an_operator_limits_and_pauses_a_key(project):
    (project.folder / "tenants.py").write_text(APP)
    project.environment["POSTROOM_APP"] = "tenants"
    if project.broker.startswith("amqp"):
        assert "pause the whole queue" in project.command("pause", "sync", "--key", "7").err
        return
    job_id = project.ok("publish", "sync", '{"tenant": 7}').strip()
    assert "give a whole number" in project.command("limits", "sync", "--key", "7", "--limit", "0").err
    project.ok("limits", "sync", "--key", "7", "--limit", "10", "--rate", "100/m")
    assert "from default (2) to 10 (key 7)" in project.ok("audit")
    assert "paused the key '7' of sync; to resume:" in project.ok("pause", "sync", "--key", "7")
    project.ok("pause", "sync")
    assert project.ok("limits", "sync").splitlines()[1].endswith("paused")
    assert "its queue is paused" in project.ok("job", "sync", job_id)
    assert "postroom resume sync --key 7" in project.ok("resume", "sync")
    assert "postroom resume sync --key 7" in project.ok("retry", "sync", "--all")
    assert "its key is paused" in project.ok("job", "sync", job_id)
    project.ok("resume", "sync", "--key", "7")
    (key,) = json.loads(project.ok("limits", "sync", "--key", "7", "--limit", "default", "--json"))["keys"]
    assert (key["limit"], key["rate"], key["paused_at"]) == (None, "100/m", None)


COSTS = """
import time
from postroom import job

@job(rate="100/10s", cost="tokens", cost_rate="10000/10s")
def ask(tokens: int) -> None:
    print("started", tokens, time.time())
"""


@pytest.mark.slow
def test_a_worker_counts_the_costs_of_calls_with_and_without_one(project):
    (project.folder / "model.py").write_text(COSTS)
    project.environment["POSTROOM_APP"] = "model"
    assert "can never fit cost_rate='10000/10s'" in project.command("publish", "ask", '{"tokens": 10001}').err
    for _ in range(2):
        project.ok("publish", "ask", '{"tokens": 1000}')
    with closing(connect(project.broker)) as broker:
        broker.publish("ask", [Message(new_id(), b'{"tokens": 1000}', {}, time.time()) for _ in range(2)], 0, 30)
    worker = project.command("worker", "--until-empty")
    times = [float(moment) for moment in re.findall(r"started 1000 (\S+)", worker.out + worker.err)]
    assert len(times) == 4
    assert times[-1] - times[0] > 2.5


@pytest.mark.medium
def test_an_operator_changes_a_cost_rate(local):
    (local.folder / "model.py").write_text(COSTS)
    local.environment["POSTROOM_APP"] = "model"
    confirmation = local.ok("limits", "ask", "--cost-rate", "120000/m", "--rate", "3/7s")
    assert "changed the cost_rate of ask from default (10000/10s) to 20000/10s" in confirmation
    heading, row = (re.split(r"  +", line) for line in local.ok("limits", "ask").splitlines())
    assert heading == ["FOR", "LIMIT", "RATE", "COST RATE", "STATE"]
    assert row[2:4] == ["3/7s (declared: 10/s)", "20000/10s (declared: 10000/10s)"]
    local.ok("limits", "ask", "--cost-rate", "default")
    assert json.loads(local.ok("limits", "ask", "--json"))["changed_total"]["cost_rate"] is None


FLOW = """
from postroom import Retry, flow

def page(number: int) -> None:
    raise Retry("quota", after=3600, hold=True)

@flow("imports", limit=2, limit_by="tenant")
def imports(run, tenant: int) -> None:
    run.each(page, [1])
"""


@pytest.mark.slow
def test_the_hold_of_a_step_is_shown_and_ended_on_its_flow(local):
    (local.folder / "tenants.py").write_text(FLOW)
    local.environment["POSTROOM_APP"] = "tenants"
    local.ok("publish", "imports", "7")
    local.command("worker", "--until-empty")
    assert "held for" in local.ok("limits", "imports")
    assert "ended the hold" in local.ok("resume", "imports", "--key", "7")
    assert "paused imports.steps" in local.ok("pause", "imports")
