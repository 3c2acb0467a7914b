"""Commands show each job's tenant, never choose one, and give none of their own to what they enqueue for a job."""

import json
from contextlib import closing

import pytest

from postroom import Bury, Run, around_publish, erase, find_jobs, flow, job, list_flows, queue_figures, set_tenant
from postroom.base.settings import DetailLevel, HistoryOptions
from postroom.base.wire import headers as h
from postroom.base.wire.message import Message
from postroom.base.wire.tenants import tenant_of
from postroom.brokers.connect import connect
from postroom.cli.main import main
from postroom.core.history.details import DetailRule
from postroom.core.history.recorder import set_details
from postroom.core.history.store import HistoryStore, store_of
from postroom.core.runtime.runtime import broker
from postroom.operate.events import search_history
from postroom.operate.events.dead import replace_dead_letter
from postroom.operate.events.move import move_events
from postroom.operate.health.schedule_list import run_schedule_now
from testbed.waiting import TIMEOUT

pytestmark = pytest.mark.usefixtures("own_registry")

APP = ("--app", __name__)
IN_SCHEMA = {h.TENANT_SCHEMA: "north"}
OF_BOTH = {h.TENANT: "acme", h.TENANT_SCHEMA: "north"}


@pytest.fixture
def _erasable_history(postroom, monkeypatch, tmp_path):
    """Gives the broker in memory a history that can keep arguments."""
    store = HistoryStore(broker(), HistoryOptions(f"sqlite:///{tmp_path}/history.db"))
    monkeypatch.setattr("postroom.core.history.store._cached_store", lambda *_: store)


@pytest.fixture(params=[None, "reminders"], ids=["own queue", "shared queue"])
def remind(request, postroom):
    @job(queue=request.param)
    def remind(is_wanted: bool) -> None:
        if not is_wanted:
            raise Bury("not wanted")

    return remind


@pytest.fixture
def ship(postroom):
    def pack() -> None: ...

    @flow
    def ship(run: Run, waits: bool) -> None:
        run.step(pack)
        if waits:
            run.wait_for("paid")

    return ship


@pytest.fixture
def printed(capsys):
    def printed(*words, status=0):
        capsys.readouterr()
        assert main([*words]) == status
        output = capsys.readouterr()
        return output.err if status else output.out

    return printed


def publish(remind, headers, *, is_wanted):
    """Enqueues the job ``7`` as a process with django-tenants would."""
    name = {h.NAME: "remind"} if remind.queue.name == "reminders" else {}
    body = json.dumps({"is_wanted": is_wanted}).encode()
    broker().publish(remind.queue.name, [Message("7", body, {h.CALL: True, **name, **headers}, 1.0)], 0, 1)


def drain_and_keep_call(postroom, remind):
    """Runs the only job, and records its call as a worker would."""
    (message,) = broker().peek(remind.queue.name, 10)
    postroom.drain(raises=False)
    store = store_of(broker())
    (attempt,) = store.find(id=message.id)
    set_details(attempt, DetailRule(DetailLevel.ALL), message.body, message.headers)
    store.add([attempt])


@pytest.mark.parametrize("tenant", ["acme", None])
def test_commands_show_the_tenant_only_if_there_is_one(postroom, remind, ship, printed, tenant):
    queue = remind.queue.name
    with set_tenant(tenant):
        finished, dead = remind.enqueue(True), remind.enqueue(False)
        ended, waiting = ship.enqueue(False), ship.enqueue(True)
        postroom.drain(raises=False)
        ready = remind.enqueue(True)
        remind.with_options(delay=60).enqueue(True)
        unstarted = ship.enqueue(True)
    commands = [["peek", queue], ["peek", queue, "--delayed"], ["dead", "list", queue], ["dead", "show", queue, dead]]
    commands += [["flows", "ship"], *(["flows", "ship", flow_id] for flow_id in (ended, waiting, unstarted))]
    commands += [[verb, id] for verb in ("job", "search") for id in (finished, dead, ready, ended, waiting)]
    for command in commands:
        text = printed(*command)
        if tenant:
            assert "acme" in text, command
        else:
            assert "TENANT" not in text, command
            assert "\ntenant" not in text, command
        rows = map(json.loads, printed(*command, "--json").splitlines())
        assert {row["tenant"] for row in rows} == {tenant or ""}, command
    found = [*find_jobs(remind), *find_jobs(ship), *list_flows(ship), *list_flows(ship, "done")]
    assert [item.tenant for item in found] == [tenant or ""] * 7


@pytest.mark.parametrize("text", ["north", "NORTH", "tenant=north", "acme", "acme/north"])
def test_a_search_finds_the_jobs_of_a_tenant(postroom, printed, monkeypatch, text):
    @job(keep_details=False)
    def remind(is_wanted: bool) -> None: ...

    monkeypatch.setattr(search_history, "RECENT", 1)  # Only the index has the older attempt.
    publish(remind, OF_BOTH, is_wanted=True)
    remind.with_options(headers={"tenant": "other"}).enqueue(True)
    for state in ("ready", "finished"):
        (row,) = map(json.loads, printed("search", text, "--json").splitlines())
        assert (row["id"], row["state"], row["tenant"]) == ("7", state, "acme/north")
        postroom.drain()


@pytest.mark.parametrize("headers", [IN_SCHEMA, {h.TENANT: "north"}])
@pytest.mark.usefixtures("_erasable_history")
def test_erase_removes_a_tenant_from_the_history(postroom, headers):
    @job(keep_details=False)
    def remind(is_wanted: bool) -> None: ...

    publish(remind, headers, is_wanted=True)
    remind.with_options(headers={"tenant": "other"}).enqueue(True)
    postroom.drain()
    remind.with_options(headers={"tenant": "north"}).enqueue(True)
    erase("north")
    assert sorted(str(attempt.tenant) for attempt in store_of(broker()).find()) == ["", "", "other"]


def test_erase_says_that_a_stream_keeps_the_tenant(postroom, remind):
    publish(remind, IN_SCHEMA, is_wanted=True)
    postroom.drain()
    assert any("names a tenant" in sentence for sentence in erase("north").left)


@pytest.mark.parametrize("typed", ["ord", "order-7", "order-7@tenant=", "order-7@tenant=ac"])
def test_no_command_chooses_the_tenant_of_a_job(postroom, remind, printed, typed):
    queue = remind.queue.name
    with set_tenant("acme"):
        whole_id = remind.with_options(job_id="order-7").enqueue(False)
        postroom.drain(raises=False)
        remind.with_options(job_id="order-7", delay=60).enqueue(True)
    for verb in ("cancel", "retry", "job", "dead show", "dead requeue", "dead drop"):
        assert repr(whole_id) in printed(*verb.split(), queue, typed, status=1)
    assert repr(whole_id) in printed("job", typed, status=1)
    figures = queue_figures()[queue]
    assert (figures.ready, figures.delayed, figures.dead) == (0, 1, 1)
    for verb in ("job", "dead drop", "cancel"):
        printed(*verb.split(), queue, "order-7@tenant=acme")


@pytest.mark.parametrize("named", [None, "ac"])
def test_an_id_is_not_ambiguous_because_other_tenants_have_it(remind, printed, named):
    ids = {}
    for tenant in (None, "ac", "acme"):
        with set_tenant(tenant):
            ids[tenant] = remind.with_options(job_id="order-7", delay=60).enqueue(True)
    typed = ids[named].removesuffix("@remind")
    assert json.loads(printed("job", typed, "--json"))["id"] == ids[named]
    printed("cancel", remind.queue.name, typed)
    assert {found.tenant for found in find_jobs(remind)} == {"", "ac", "acme"} - {named or ""}


def test_no_command_chooses_the_tenant_of_a_flow(postroom, ship, printed):
    with set_tenant("acme"):
        ship.with_options(job_id="ended").enqueue(False)
        ship.with_options(job_id="waiting").enqueue(True)
        postroom.drain()
        ship.with_options(job_id="ready").enqueue(True)
    for typed in ("ended", "waiting", "ready"):
        for verb, *flags in (["flows"], ["flows", "--rewind", "pack"], ["cancel"], ["retry"], ["stop"]):
            assert f"'{typed}@tenant=acme'" in printed(verb, "ship", typed, *flags, status=1)
    assert sorted(found.state for found in find_jobs(ship)) == ["ready", "waiting"]


@pytest.mark.usefixtures("_erasable_history")
def test_a_finished_job_of_a_tenant_is_run_again_only_by_its_whole_id(postroom, remind, printed):
    with set_tenant("acme"):
        whole_id = remind.with_options(job_id="order-7").enqueue(True)
    drain_and_keep_call(postroom, remind)
    assert repr(whole_id) in printed("publish", "remind", "--again", "order-7", *APP, status=1)
    new_id = printed("publish", "remind", "--again", whole_id, *APP, "--job-id", "order-8")
    assert new_id.strip() == whole_id.replace("7", "8")


@pytest.mark.parametrize("headers", [{}, IN_SCHEMA, OF_BOTH], ids=["none", "schema", "both"])
@pytest.mark.parametrize("action", ["again", "edit", "requeue"])
@pytest.mark.usefixtures("_erasable_history")
def test_a_job_keeps_its_tenant_and_never_gets_the_operators(postroom, remind, printed, headers, action):
    queue = remind.queue.name
    publish(remind, headers, is_wanted=action == "again")
    drain_and_keep_call(postroom, remind)

    @around_publish
    def send_tenant(queue, messages):
        for message in messages:
            message.headers["tenant"] = "middleware"
        yield

    with set_tenant("operator"):
        if action == "again":
            printed("publish", "remind", "--again", "7", *APP)
        elif action == "edit":
            replace_dead_letter(broker(), queue, broker().dead_letter(queue, "7"), '{"is_wanted": true}')
        else:
            printed("dead", "requeue", queue, "7")
    (message,) = broker().peek(queue, 10)
    assert tenant_of(message.headers) == tenant_of(headers)


def test_a_schedule_that_is_run_by_hand_has_no_tenant(postroom):
    @job(every=3600)
    def tidy() -> None: ...

    with set_tenant("operator"):
        run_schedule_now("tidy")
    assert [found.tenant for found in find_jobs(tidy)] == [""]


def test_moved_jobs_keep_their_tenant(tmp_path):
    old_url, new_url = (f"sqlite:///{tmp_path}/{name}.db" for name in ("old", "new"))
    with closing(connect(old_url)) as source, closing(connect(new_url)) as target, set_tenant("operator"):
        source.publish("remind", [Message("7", b"{}", dict(OF_BOTH), 1.0)], 0, TIMEOUT)
        list(move_events(source, target, ["remind"], TIMEOUT, lambda _: None))
        (message,) = target.peek("remind", 10)
    assert tenant_of(message.headers) == tenant_of(OF_BOTH)
