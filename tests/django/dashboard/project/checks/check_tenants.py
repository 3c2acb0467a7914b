"""The pages show each job's tenant, and never choose one."""

import re

import pytest
from checks.clients import dashboard_site, get_html, root, staff

from postroom import Bury, Run, flow, job, list_flows, set_tenant
from postroom.core.runtime.runtime import current, swap

__all__ = ["dashboard_site", "root", "staff"]


@pytest.fixture
def ship(postroom):
    """Declares a flow that the project's other tests do not see."""
    current().registry.import_handlers()
    previous = swap(current().copy())

    def pack() -> None: ...

    @flow
    def ship(run: Run, waits: bool) -> None:
        run.step(pack)
        if waits:
            run.wait_for("paid")

    yield ship
    swap(previous)


@pytest.mark.parametrize("tenant", ["<acme>", None])
def test_pages_show_the_tenant_to_those_who_see_headers(postroom, root, staff, ship, tenant):
    @job
    def remind(is_wanted: bool) -> None:
        if not is_wanted:
            raise Bury("not wanted")

    with set_tenant(tenant):
        job_ids = [remind.enqueue(True), remind.enqueue(False), remind.enqueue(False)]
        flow_ids = [ship.enqueue(False), ship.enqueue(True)]
        postroom.drain(raises=False)
        job_ids.append(remind.with_options(outbox=False).enqueue(True))
    paths = ["/queues/dead/", "/queues/queue/remind/waiting/", "/queues/queue/ship/flows/"]
    paths += re.findall(r'href="(/queues/dead/remind/[^"]+)"', get_html(root, "/queues/dead/"))
    assert len(paths) == 4
    paths += [f"/queues/search/?q={id}" for id in job_ids + flow_ids]
    paths += [f"/queues/event/remind/?id={id}" for id in job_ids]
    paths += [f"/queues/queue/ship/flow/?id={id}" for id in flow_ids]
    for path in paths:
        html = get_html(root, path)
        if tenant:
            assert re.search("Tenant( |</dt><dd>)&lt;acme&gt;", html), path
            assert "acme" not in get_html(staff, path), path
        else:
            assert "Tenant" not in html, path
    assert job_ids[0] not in get_html(staff, "/queues/search/?q=<acme>")


def test_no_page_chooses_a_tenant(postroom, root, ship):
    with set_tenant("acme"):
        ship.with_options(job_id="order-7").enqueue(True)
    postroom.drain()
    for path in ("/queues/queue/ship/flow/?id=order-7", "/queues/event/ship/?id=order-7"):
        html = root.get(path).content.decode()
        assert "order-7@tenant=acme" in html
        assert "paid" not in html
    assert "paid" in get_html(root, "/queues/queue/ship/flow/?id=order-7@tenant=acme")


@pytest.mark.parametrize("tenant", ["acme", None])
@pytest.mark.parametrize(("action", "state"), [("notify", "done"), ("cancel", "cancelled")])
def test_an_action_ignores_the_operators_tenant(postroom, root, ship, tenant, action, state):
    with set_tenant(tenant):
        flow_id = ship.with_options(job_id="order-7").enqueue(True)
    with set_tenant("operator"):
        other_id = ship.with_options(job_id="order-7").enqueue(True)
    postroom.drain()
    with set_tenant("operator"):
        root.post("/queues/queue/ship/flow/", {"flow": flow_id, "do": action, "notification": "paid"})
    postroom.drain()
    assert [found.id for found in list_flows(ship, state)] == [flow_id]
    assert [found.id for found in list_flows(ship, "waiting")] == [other_id]
