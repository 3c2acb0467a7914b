"""An id that the application chooses belongs to its tenant."""

import asyncio
import importlib
import os
import re
import sys
import time
from contextlib import nullcontext
from contextvars import ContextVar
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from postroom import (
    afind_jobs,
    anotify_flow,
    around_publish,
    find_jobs,
    flow,
    list_flows,
    notify_flow,
    rewind_flow,
    set_tenant,
)
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.states import EventState
from postroom.base.wire.tenants import Tenant, split_id, whole_id
from postroom.core.runtime.runtime import broker, override
from postroom.errors import JobFailed, PostroomError, ResultTimeout
from postroom.extend import relay_of_process
from postroom.extensions.results.argument_hashes import ARGUMENTS
from postroom.extensions.results.results import results
from testbed.waiting import TIMEOUT

APP = "tests.apps.tenant_shop"
HOUR = 3600
UNNAMED = r"the id 'order-7.*' of '\w+' belongs to a tenant, and is stored as 'order-7@tenant=acme.*'\. To name the"


def load(monkeypatch, folder, database=None):
    monkeypatch.setenv("STAGE_FOLDER", str(folder))
    monkeypatch.setenv("SHOP_DATABASE", database or f"sqlite:///{folder}/shop.db?timeout=60")
    sys.modules.pop(APP, None)
    module = importlib.import_module(APP)
    yield module
    module.Session.kw["bind"].dispose()


@pytest.fixture
def shop(own_registry, postroom, monkeypatch, tmp_path):
    """The application under the plugin."""
    yield from load(monkeypatch, tmp_path)


@pytest.fixture
def deployed(anywhere, monkeypatch, own_registry):
    """The application on each broker. A PostgreSQL broker is also its database."""
    monkeypatch.setenv("POSTROOM_BROKER", anywhere.url)
    override(broker=anywhere.url, publish_timeout=TIMEOUT)
    database = None
    if anywhere.url.startswith("postgres"):
        database = "postgresql+psycopg://" + anywhere.url.partition("://")[2]
    yield from load(monkeypatch, anywhere.folder, database)


@pytest.fixture
def variable(shop):
    """A variable that the application's own middleware sends as the header ``tenant``."""
    tenant = ContextVar("tenant", default="-")

    @around_publish
    def send_tenant(queue, messages):
        for message in messages:
            message.headers["tenant"] = tenant.get()
        yield

    return tenant


def enqueue(job, tenant, call, **options):
    with set_tenant(tenant):
        return job.with_options(**{"job_id": "order-7", **options}).enqueue(call)


def enqueue_as_0_11(job, tenant, call, delay=0):
    """Stores a call as release 0.11 has, whose id does not name the tenant."""
    is_flow = job.__name__ in ("sell", "approve")
    body = f'"{call}"' if is_flow else f'{{"call": "{call}"}}'
    headers = {"tenant": tenant} if is_flow else {"tenant": tenant, h.CALL: True}
    broker().publish(job.queue.name, [Message("order-7", body.encode(), headers, time.time())], delay, TIMEOUT)


def forget_tenant_of_result(job):
    """Leaves an ended job's rows as release 0.11 has written them."""
    results(job.queue.name).table("UPDATE results SET body = %s WHERE step = %s", (b"null", ARGUMENTS), True)


# Enqueueing


@pytest.mark.parametrize("kind", ["kept", "once", "sell", "in_shared_queue"])
def test_each_tenant_has_its_own_job_and_result(postroom, shop, kind):
    job = getattr(shop, kind)
    ids = {tenant: enqueue(job, tenant, "call") for tenant in ("acme", "globex")}
    postroom.drain()
    assert shop.calls() == ["acme:call", "globex:call"]
    for tenant, job_id in ids.items():
        assert job_id.startswith(f"order-7@tenant={tenant}")
        assert job.result(job_id) == f"{tenant}:call"
        with set_tenant(tenant):
            assert job.result("order-7") == job.result(job_id) == f"{tenant}:call"
            assert asyncio.run(job.aresult("order-7")) == f"{tenant}:call"
            assert asyncio.run(job.astatus("order-7")).result == f"{tenant}:call"


@pytest.mark.parametrize("kind", ["once", "sell"])
def test_a_tenants_id_is_its_idempotency_key(postroom, shop, kind):
    job = getattr(shop, kind)
    job_id = enqueue(job, "acme", "first")
    assert enqueue(job, "acme", "second") == enqueue(job, "acme", "third", job_id=job_id) == job_id
    postroom.drain()
    assert shop.calls() == ["acme:first"]


def test_two_tenants_steps_have_different_idempotency_keys(shop):
    keys = set()
    for tenant in ("acme", "globex"):
        with set_tenant(tenant):
            keys.add(shop.charge.result(shop.charge.with_options(job_id="order-7").enqueue()))
    assert len(keys) == 2


def test_a_replacement_leaves_other_tenants_alone(postroom, shop):
    for tenant, call in (("acme", "old"), ("globex", "only"), (None, "common"), ("acme", "new")):
        enqueue(shop.plain, tenant, call, replace=True, delay=HOUR)
    postroom.drain()
    assert shop.calls() == ["-:common", "acme:new", "globex:only"]


def test_ids_without_a_tenant_and_random_ids_stay_as_they_are(shop, variable):
    assert shop.plain.with_options(job_id="order-7").enqueue("call") == "order-7"
    with set_tenant("acme"):
        job_id = shop.kept.enqueue("call")
        assert "@" not in job_id
        assert shop.kept.with_options(job_id=job_id).enqueue("call") == job_id
        assert shop.kept.result(job_id) == "acme:call"


def test_a_job_passes_its_tenant_on(postroom, shop):
    for tenant in (7, UUID(int=1)):
        with set_tenant(tenant):
            shop.parent.enqueue("call")
    with set_tenant("another"):
        postroom.drain()
    assert shop.calls() == [f"{UUID(int=1)}:call", "7:call"]
    assert shop.plain.status("child@tenant=7").phase == "succeeded"


def test_middleware_names_the_tenant_of_an_enqueue_and_of_a_notification(postroom, shop, variable):
    for tenant in ("acme", "globex"):
        with variable.set(tenant):
            assert shop.approve.with_options(job_id="order-7").enqueue("begun") == f"order-7@tenant={tenant}"
    postroom.drain()
    with variable.set("globex"):
        notify_flow(shop.approve, "order-7", "answer", "yes")
    with set_tenant("acme"):  # The middleware's "-" does not remove this.
        asyncio.run(anotify_flow(shop.approve, "order-7", "answer", "no"))
    postroom.drain()
    assert shop.calls() == ["acme:begun", "acme:no", "globex:begun", "globex:yes"]


def test_a_result_cannot_be_awaited_in_the_transaction_that_enqueues_it(shop):
    with set_tenant("acme"), shop.Session.begin():
        shop.kept.with_options(job_id="order-7").enqueue("call")
        with pytest.raises(PostroomError, match="is enqueued when this transaction commits"):
            shop.kept.result("order-7")


def test_an_id_that_cannot_be_the_tenants_is_refused(shop):
    with pytest.raises(PostroomError, match="names a tenant, but the job has none"):
        enqueue(shop.plain, None, "call", job_id="order-7@tenant=acme")
    with pytest.raises(PostroomError, match="has 132 characters with its tenant, and the limit is 128"):
        enqueue(shop.plain, "acme", "call", job_id="x" * 120)
    with pytest.raises(PostroomError, match="give the tenant's name or id"):
        set_tenant(object())


PARTS = st.text("ab/@%=+ü \n", max_size=3) | st.text("ab", min_size=39, max_size=42)
IDS = st.lists(st.sampled_from(["a", "@", "@tenant=", "/", "b"]), min_size=1, max_size=5).map("".join)


@given(PARTS.filter(bool), PARTS.filter(bool), IDS, IDS, st.sampled_from(["", "job"]))
def test_two_tenants_never_have_an_id_in_common(name, other_name, job_id, other_id, job):
    whole = whole_id(job_id, Tenant(name), job)
    assert whole.isprintable()
    assert whole_id(whole, Tenant(name), job) == whole
    assert split_id(whole)[1] == Tenant(name).label
    assert name == other_name or whole != whole_id(other_id, Tenant(other_name), job)


# Looking up


def test_a_tenant_does_not_reach_another_tenants_job(postroom, shop):
    job_id = enqueue(shop.kept, "acme", "call", delay=HOUR)
    enqueue(shop.kept, None, "common", delay=HOUR)
    with set_tenant("globex"):
        for given_id in ("order-7", job_id):
            assert shop.kept.status(given_id).phase == "unknown"
            assert shop.kept.cancel(given_id) is False
        postroom.drain()
        for given_id in ("order-7", job_id):
            with pytest.raises(ResultTimeout):
                shop.kept.result(given_id)
    assert shop.calls() == ["-:common", "acme:call"]


def test_each_tenant_reads_its_own_output(shop):
    for tenant in ("acme", "globex"):
        enqueue(shop.kept, tenant, f"for-{tenant}")

    async def read():
        return [chunk.value async for chunk in shop.kept.output("order-7")]

    with set_tenant("globex"):
        assert [chunk.value for chunk in shop.kept.output("order-7")] == asyncio.run(read()) == ["for-globex"]
    with pytest.raises(PostroomError, match=UNNAMED):
        list(shop.kept.output("order-7"))


@pytest.mark.parametrize("has_begun", [False, True])
def test_code_without_a_tenant_is_told_to_name_it(postroom, shop, has_begun):
    flow_id = enqueue(shop.approve, "acme", "begun")
    if has_begun:
        postroom.drain()
    for call in (
        shop.approve.status,
        shop.approve.result,
        shop.approve.cancel,
        lambda flow_id: asyncio.run(shop.approve.acancel(flow_id)),
        lambda flow_id: notify_flow(shop.approve, flow_id, "answer", "guessed"),
        lambda flow_id: asyncio.run(anotify_flow(shop.approve, flow_id, "answer", "guessed")),
        lambda flow_id: rewind_flow(shop.approve, flow_id, "note"),
    ):
        with pytest.raises(PostroomError, match=UNNAMED):
            call("order-7")
    notify_flow(shop.approve, flow_id, "answer", "named")
    assert shop.approve.result(flow_id) == "acme:named"


def test_the_refusal_does_not_recommend_set_tenant_for_django_tenants(shop):
    enqueue(shop.approve, "acme", "begun")
    with pytest.raises(PostroomError, match="its schema if you use django-tenants, and otherwise call set_tenant"):
        shop.approve.status("order-7")


def test_a_notification_whose_tenant_shows_too_late_is_a_dead_letter(postroom, shop):
    notify_flow(shop.approve, "order-7", "answer", "guessed")
    enqueue(shop.approve, "acme", "begun")
    postroom.drain(raises=False)
    letters = []
    broker().browse("approve.signals", EventState.DEAD, letters.append)
    (letter,) = letters
    assert re.search(UNNAMED, letter.message.headers[h.REASON])
    assert shop.calls() == ["acme:begun"]


@pytest.mark.parametrize("kind", ["plain", "once", "sell", "in_shared_queue"])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_only_its_tenant_cancels_a_job(anywhere, deployed, kind, in_transaction):
    job = getattr(deployed, kind)
    ids = {tenant: enqueue(job, tenant, "call", delay=HOUR) for tenant in ("acme", "globex")}
    with pytest.raises(PostroomError, match=UNNAMED):
        job.status("order-7")
    with deployed.Session.begin() if in_transaction else nullcontext():
        with pytest.raises(PostroomError, match=UNNAMED):
            job.cancel("order-7")
        with set_tenant("globex"):
            job.cancel("order-7")
    assert relay_of_process().settle(job.queue.name, TIMEOUT)
    assert [event.id for _, event in broker().peek_delayed(job.queue.name, 10)] == [ids["acme"]]


def test_a_record_of_once_without_a_tenant_counts_for_every_tenant(postroom, shop):
    enqueue(shop.once, None, "common")
    postroom.drain()
    enqueue(shop.once, "acme", "duplicate")
    enqueue(shop.once, "globex", "rescheduled", replace=True)
    postroom.drain()
    assert shop.calls() == ["-:common", "globex:rescheduled"]


# What release 0.11 has stored


def test_a_flow_of_0_11_stays_its_tenants(postroom, shop):
    enqueue_as_0_11(shop.approve, "acme", "old")
    postroom.drain()
    ids = {tenant: enqueue(shop.approve, tenant, "new") for tenant in ("acme", "globex")}
    postroom.drain()
    assert shop.calls() == ["acme:old", "globex:new"]
    with set_tenant("acme"):
        assert shop.approve.status("order-7").phase == "waiting"
        notify_flow(shop.approve, "order-7", "answer", "yes")
        assert shop.approve.result("order-7") == "acme:yes"
    assert shop.approve.result("order-7") == shop.approve.result(ids["acme"]) == "acme:yes"
    assert shop.approve.status(ids["globex"]).phase == "waiting"
    with set_tenant("initech"):
        assert shop.approve.status("order-7").phase == "unknown"


def test_a_flow_of_0_11_is_cancelled_only_by_its_tenant(postroom, shop):
    enqueue_as_0_11(shop.approve, "acme", "old")
    postroom.drain()
    with set_tenant("globex"):
        assert shop.approve.cancel("order-7") is False
    with set_tenant("acme"):
        assert shop.approve.cancel("order-7") is True
        with pytest.raises(JobFailed, match="cancelled"):
            shop.approve.result("order-7")


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_cancelled_flow_frees_the_id_of_its_tenant(postroom, shop, has_ended):
    enqueue_as_0_11(shop.approve, "acme", "old")
    enqueue(shop.approve, "globex", "other")
    postroom.drain()
    for call in ("second", "third"):
        with set_tenant("acme"):
            assert shop.approve.cancel("order-7") is True
        if has_ended:
            postroom.drain()
        enqueue(shop.approve, "acme", call)
        postroom.drain()
    with set_tenant("acme"):
        notify_flow(shop.approve, "order-7", "answer", "yes")
        assert shop.approve.result("order-7") == "acme:yes"
    assert sorted(shop.calls()) == ["acme:old", "acme:second", "acme:third", "acme:yes", "globex:other"]
    with set_tenant("globex"):
        assert shop.approve.status("order-7").phase == "waiting"


def test_a_start_of_0_11_gives_its_tenant_no_access_to_another_tenants_flow(anywhere, deployed):
    enqueue_as_0_11(deployed.approve, "acme", "old")
    anywhere.consumer("--all", app=APP, SHOP_DATABASE=os.environ["SHOP_DATABASE"])
    with set_tenant("acme"):
        anywhere.until(lambda: deployed.approve.status("order-7").phase == "waiting")
    enqueue_as_0_11(deployed.approve, "globex", "other", delay=HOUR)
    with set_tenant("globex"):
        assert deployed.approve.status("order-7").phase == "unknown"
        notify_flow(deployed.approve, "order-7", "answer", "no")
        deployed.approve.cancel("order-7")
    with set_tenant("acme"):
        notify_flow(deployed.approve, "order-7", "answer", "yes")
        assert deployed.approve.result("order-7", timeout=TIMEOUT) == "acme:yes"


def test_a_start_from_before_the_cancellation_does_not_revive_a_flow_of_0_11(postroom, shop):
    enqueue_as_0_11(shop.approve, "acme", "old")
    postroom.drain()
    enqueue(shop.approve, "acme", "duplicate", delay=HOUR)
    with set_tenant("acme"):
        assert shop.approve.cancel("order-7") is True
    postroom.advance(2 * HOUR)
    postroom.drain()
    assert shop.calls() == ["acme:old"]


@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_flow_of_0_11_is_cancelled_although_its_lookup_is_slow(postroom, shop, monkeypatch, in_transaction):
    def time_out(*args):
        raise TimeoutError

    enqueue_as_0_11(shop.approve, "acme", "old")
    postroom.drain()
    monkeypatch.setattr("postroom.extensions.tenant_ids.call_with_timeout", time_out)
    with set_tenant("acme"), shop.Session.begin() if in_transaction else nullcontext():
        shop.approve.cancel("order-7")
    postroom.drain()
    assert shop.approve.status("order-7").phase == "cancelled"


@pytest.mark.parametrize("kind", ["once", "sell"])
def test_what_has_ended_under_0_11_is_found_and_does_not_run_again(postroom, shop, kind):
    job = getattr(shop, kind)
    enqueue(job, None, "old")
    postroom.drain()
    forget_tenant_of_result(job)
    job_id = enqueue(job, "acme", "new")
    postroom.drain()
    with set_tenant("acme"):
        assert job.result("order-7") == job.result(job_id) == "-:old"
    assert shop.calls() == ["-:old"]


def test_a_flow_without_a_tenant_does_not_count_for_a_tenant(postroom, shop):
    enqueue(shop.sell, None, "common")
    postroom.drain()
    assert shop.sell.result(enqueue(shop.sell, "acme", "own")) == "acme:own"


def test_a_waiting_once_job_of_0_11_is_recorded_for_its_tenant(postroom, shop):
    enqueue_as_0_11(shop.once, "acme", "old")
    for tenant in ("acme", "globex"):
        enqueue(shop.once, tenant, "new")
    postroom.drain()
    assert shop.calls() == ["acme:old", "globex:new"]


@pytest.mark.parametrize("action", ["cancel", "replace"])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_delayed_job_of_0_11_is_cancelled_and_replaced_by_its_tenant(anywhere, deployed, action, in_transaction):
    enqueue_as_0_11(deployed.plain, "acme", "old", delay=HOUR)

    def act_and_list(tenant):
        with set_tenant(tenant), deployed.Session.begin() if in_transaction else nullcontext():
            if action == "cancel":
                deployed.plain.cancel("order-7")
            else:
                enqueue(deployed.plain, tenant, "new", delay=HOUR, replace=True)
        assert relay_of_process().settle("plain", TIMEOUT)
        return [event.id for _, event in broker().peek_delayed("plain", 10)]

    assert "order-7" in act_and_list("globex")
    with set_tenant("acme"):
        assert deployed.plain.status("order-7").phase == "scheduled"
    ids = act_and_list("acme")
    assert sorted(ids) == ([] if action == "cancel" else ["order-7@tenant=acme", "order-7@tenant=globex"])


@pytest.mark.parametrize("tenant", ["acme", "globex"])
@pytest.mark.parametrize("action", ["cancel", "replace"])
@pytest.mark.parametrize("kind", ["plain", "sell"])
def test_a_ready_job_of_0_11_is_cancelled_and_replaced_only_by_its_tenant(anywhere, deployed, kind, action, tenant):
    job = getattr(deployed, kind)
    enqueue_as_0_11(job, "acme", "old")
    expected = [] if tenant == "acme" else ["acme:old"]
    if action == "replace" and kind == "plain":
        enqueue(job, tenant, "new", replace=True)
        expected.append(f"{tenant}:new")
    else:
        with set_tenant(tenant):
            job.cancel("order-7")
        if action == "replace":  # A flow has no ``replace``.
            enqueue(job, tenant, "new")
            expected.append(f"{tenant}:new")
    worker = anywhere.consumer("--all", "--until-empty", app=APP, SHOP_DATABASE=os.environ["SHOP_DATABASE"])
    assert worker.wait(TIMEOUT) == 0
    assert deployed.calls() == expected


def test_a_tenants_cancellation_spares_a_ready_job_without_a_tenant(anywhere, deployed):
    enqueue(deployed.plain, None, "common")
    with set_tenant("acme"):
        deployed.plain.cancel("order-7")
    anywhere.consumer("--all", app=APP, SHOP_DATABASE=os.environ["SHOP_DATABASE"])
    anywhere.until(lambda: deployed.calls() == ["-:common"])


@pytest.mark.parametrize("kind", ["plain", "kept", "once"])
def test_a_job_of_0_11_stays_succeeded_for_its_tenant_after_a_late_cancellation(anywhere, deployed, kind):
    job = getattr(deployed, kind)
    enqueue_as_0_11(job, "acme", "old")
    worker = anywhere.consumer("--all", "--until-empty", app=APP, SHOP_DATABASE=os.environ["SHOP_DATABASE"])
    assert worker.wait(TIMEOUT) == 0
    with set_tenant("globex"):
        assert job.status("order-7").phase == "unknown"
    with set_tenant("acme"):
        assert job.status("order-7").phase == "succeeded"
        assert not job.cancel("order-7")
        assert job.status("order-7").phase == "succeeded"
        if kind != "plain":
            assert job.result("order-7") == "acme:old"
        if kind != "once":
            enqueue(job, "acme", "new", delay=HOUR)
            assert job.status("order-7").phase == "scheduled"
            assert job.cancel("order-7") is True
            assert job.status("order-7").phase == "cancelled"


def test_a_running_job_of_0_11_is_found_and_stopped_only_by_its_tenant(anywhere, deployed):
    enqueue_as_0_11(deployed.endless, "acme", "old")
    anywhere.consumer("--all", app=APP, SHOP_DATABASE=os.environ["SHOP_DATABASE"])
    anywhere.until(lambda: deployed.calls() == ["acme:old"])
    with set_tenant("globex"):
        assert not deployed.endless.cancel("order-7", running=True)
    with set_tenant("acme"):
        anywhere.until(lambda: deployed.endless.status("order-7").phase == "running")
        assert deployed.endless.cancel("order-7") is False
        assert deployed.endless.cancel("order-7", running=True) is True
    anywhere.until(lambda: deployed.calls() == ["acme:old", "acme:stopped"])


@pytest.mark.parametrize("tenants", [("acme", "globex"), ("globex", "acme")])
def test_a_cancellation_spares_another_tenants_job_of_0_11_with_the_same_id(anywhere, deployed, tenants):
    for tenant in tenants:
        enqueue_as_0_11(deployed.plain, tenant, "old", delay=HOUR)
    with set_tenant("acme"):
        if anywhere.url.startswith("postgres"):
            with pytest.raises(PostroomError, match="outside a transaction"), deployed.Session.begin():
                deployed.plain.cancel("order-7")
        assert deployed.plain.cancel("order-7") is True
    assert [event.headers["tenant"] for _, event in broker().peek_delayed("plain", 10)] == ["globex"]


def test_a_tenant_finds_and_lists_only_its_own_jobs(own_registry, postroom):
    @flow
    def ship(run, order: int):
        run.wait_for("packed")

    for tenant, orders in (("globex", range(9)), ("acme", [7])):
        with set_tenant(tenant):
            for order in orders:
                ship.enqueue(order)
        postroom.drain()
    with set_tenant("acme"):
        assert [found.tenant for found in find_jobs(ship, {"order": 7})] == ["acme"]
        assert [found.tenant for found in asyncio.run(afind_jobs(ship, {"order": 7}))] == ["acme"]
        assert [listed.tenant for listed in list_flows(ship, limit=1)] == ["acme"]
    assert len(list(find_jobs(ship, {"order": 7}))) == 2
    assert len(list_flows(ship)) == 10
