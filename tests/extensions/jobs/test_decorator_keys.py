"""The options for keys, as a user's test sees them."""

import time
from collections import Counter

import pytest

from postroom import Queue, Retry, Run, around_publish, current_job, flow, job
from postroom.base.wire.message import Message, new_id
from postroom.core.consumer.queue_selection import require_support
from postroom.core.executor.executor import declaration_of
from postroom.core.queues import registry
from postroom.core.runtime.runtime import broker
from postroom.errors import DeclarationError, PostroomError

pytestmark = pytest.mark.usefixtures("own_registry")

CONVERTED = []


def convert(name: str) -> None:
    CONVERTED.append(name)


def test_tenants_take_turns(postroom):
    ran = []

    @job(fair_by="tenant", rate="1/s")
    def export(tenant: str) -> None:
        ran.append(tenant)

    export.enqueue_many([("a",)] * 4 + [("b",)] * 2 + [("c",)])
    postroom.drain()
    assert "".join(ran) == "abcabaa"


@pytest.mark.parametrize("options", [{}, {"keep": "first"}, {"debounce": 5}, {"rate": "1/s"}, {"queue": "pages"}])
@pytest.mark.parametrize("is_sent_by_middleware", [False, True])
def test_unique_jobs_are_merged_only_within_their_tenant(postroom, options, is_sent_by_middleware):
    ran = []

    @job(unique_by="page", **options)
    def render(page: int) -> None:
        ran.append(current_job().headers["tenant"])

    if is_sent_by_middleware:

        @around_publish
        def send_tenant(queue, messages):
            messages[0].headers.update(headers)
            yield

    for request, tenant in enumerate(("acme", "globex", "acme", "globex")):
        headers = {"tenant": tenant, "request": request}
        render.with_options(headers={} if is_sent_by_middleware else headers).enqueue(7)
    postroom.advance(10)
    assert sorted(ran) == ["acme", "globex"]


def test_limit_by_keeps_its_key_for_all_tenants_beside_unique_by(postroom):
    ran = []

    @job(unique_by="host", limit_by="host", rate="1/s")
    def crawl(host: str) -> None:
        ran.append(current_job().headers["tenant"])

    crawl.set_limits(key="example.com", paused=True)
    for tenant in ("acme", "globex"):
        crawl.with_options(headers={"tenant": tenant}).enqueue("example.com")
    postroom.drain()
    assert ran == []
    crawl.set_limits(key="example.com", paused=False)
    postroom.drain()
    assert ran == ["acme", "globex"]


def test_a_rate_beside_unique_by_is_changed_without_a_key(postroom):
    @job(unique_by="contact", rate="1/s")
    def sync(contact: int) -> None: ...

    sync.set_limits(rate="2/s")


def test_the_steps_of_flows_take_turns(postroom):
    CONVERTED.clear()

    @flow(fair_by="tenant")
    def import_files(run: Run, tenant: str, files: int) -> None:
        run.each(convert, [tenant] * files)

    import_files.enqueue("a", 20)
    import_files.enqueue("b", 2)
    postroom.drain()
    assert CONVERTED[:7].count("b") == 2


def test_higher_priorities_start_first(postroom):
    ran = []

    @job(priorities=True)
    def export(priority: int) -> None:
        ran.append(priority)

    for priority in (-2, 0, 2, -1):
        export.with_options(priority=priority).enqueue(priority)
    postroom.drain()
    assert ran == [2, 0, -1, -2]


@pytest.mark.parametrize(("keep", "kept", "says"), [("latest", 1, "replaced"), ("first", 0, "skipped")])
def test_a_duplicate_says_what_has_become_of_it(postroom, keep, kept, says):
    ran = []

    @job(unique_by="page", keep=keep, debounce=30)
    def reindex(page: int, edit: int) -> None:
        ran.append(edit)

    ids = [reindex.enqueue(7, 0), reindex.with_options(delay=10).enqueue(7, 1)]
    postroom.drain()
    status = reindex.status(ids[1 - kept])
    assert (ran, status.outcome) == ([kept], "dropped")
    assert says in status.error


def test_jobs_of_a_shared_queue_replace_only_their_own_events(postroom):
    ran, search = [], Queue("search", limit=2, limit_by="tenant")

    @job(queue=search, unique_by="page")
    def reindex(tenant: str, page: int) -> None:
        ran.append(("reindex", page))

    @job(queue=search, unique_by="page")
    def remove(tenant: str, page: int) -> None:
        ran.append(("remove", page))

    reindex.enqueue_many([("a", 7), ("a", 7), ("a", 8)])
    remove.enqueue_many([("a", 7), ("a", 7)])
    postroom.drain()
    assert sorted(ran) == [("reindex", 7), ("reindex", 8), ("remove", 7)]


def test_an_ordered_job_waits_as_long_as_its_retry_says(postroom):
    ran = []

    @job(order_by="account", limit=3)
    def sync(account: int, change: str) -> None:
        ran.append(change)
        if change == "open" and len(ran) < 3:
            raise Retry("status 429", after=900)

    sync.enqueue_many([(7, "open"), (7, "close")])
    postroom.drain()
    assert ran == ["open", "open", "open", "close"]


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"priority": 2}, "priorities=True"),
        ({"priority": 3}, "-2 to 2"),
        ({"priority": 0, "urgent": True}, "only one"),
    ],
)
def test_a_priority_that_cannot_work_is_refused(postroom, options, says):
    @job
    def export() -> None: ...

    with pytest.raises(PostroomError, match=says):
        export.with_options(**options).enqueue()


@pytest.mark.parametrize(
    ("options", "is_refused"),
    [
        ({"fair_by": "key"}, True),
        ({"limit_by": "key"}, True),
        ({"limit_by": "key", "limit": 2, "total_rate": "1/s"}, True),
        ({"total_limit": 2, "total_rate": "1/s"}, False),
        ({"limit_by": "key", "fair_by": "key", "limit": 2}, False),
        ({"priorities": True}, True),
        ({"unique_by": "key", "debounce": 5}, True),
        ({"unique_by": "key", "keep": "first"}, True),
        ({"unique_by": "key", "limit_by": "key", "limit": 2}, True),
        ({"order_by": "key", "rate": "1/s"}, True),
        ({"unique_by": "key", "rate": "1/s"}, True),
        ({"unique_by": "key", "limit_by": "key", "rate": "1/s"}, False),
        ({"limit_by": "key", "limit": 2}, False),
        ({"order_by": "key"}, False),
    ],
)
def test_rabbitmq_refuses_what_it_cannot_enforce(options, is_refused):
    from postroom.brokers.rabbitmq.broker import RabbitMQBroker

    @job(**options)
    def work(key: int) -> None: ...

    declarations = [declaration_of(registry.assignments()["work"])]
    broker = RabbitMQBroker("amqp://127.0.0.1/", secrets=None)  # It connects only on first use.
    if is_refused:
        with pytest.raises(DeclarationError, match=r"queue 'work': .* needs SQLite or PostgreSQL.*; on RabbitMQ, "):
            require_support(declarations, broker)
    else:
        require_support(declarations, broker)


def test_the_only_argument_of_a_flow_can_be_its_tenant(postroom):
    ran = []

    @flow(fair_by="tenant")
    def import_files(run: Run, tenant: str) -> None:
        ran.append(tenant)

    import_files.enqueue_many(list("aaab"))
    postroom.drain()
    assert "".join(ran) == "abaa"


def test_fairness_applies_to_the_jobs_from_before_the_option(postroom):
    ran = []

    @job(fair_by="tenant")
    def export(tenant: int) -> None:
        ran.append(tenant)

    backlog = [Message(new_id(), b'{"tenant":%d}' % tenant, {}, time.time()) for tenant in (1, 1, 1, 2)]
    broker().publish("export", backlog, 0, 5)
    postroom.drain()
    assert ran == [1, 2, 1, 1]


@pytest.mark.parametrize("options", [{"debounce": 5}, {"keep": "first"}], ids=str)
def test_expires_does_not_turn_an_option_off(postroom, options):
    reindex = job("reindex", unique_by="page", **options)(lambda page: None)
    reindex.with_options(expires=60).enqueue_many([(7,)] * 3)
    drained = postroom.drain()
    assert (drained.done, drained.dropped) == (1, 2)


@pytest.mark.medium
def test_each_priority_leaves_a_fifth_of_its_starts_to_the_lower_ones(postroom):
    ran = []
    export = job("export", priorities=True)(lambda priority: ran.append(priority))
    for priority in range(-2, 3):
        export.with_options(priority=priority).enqueue_many([(priority,)] * 110)
    postroom.drain()
    assert Counter(ran[:125]) == {2: 100, 1: 20, 0: 4, -1: 1}


def test_the_retry_of_an_older_value_does_not_follow_a_newer_one(postroom):
    stored = []
    newer = []

    @job(unique_by="product")
    def push_price(product: int, cents: int) -> None:
        if cents == 100 and not newer:
            newer.append(push_price.enqueue(product, 200))
            raise Retry(after=60)
        stored.append(cents)

    older = push_price.enqueue(7, 100)
    postroom.drain()
    assert stored == [200]
    assert newer[0] in push_price.status(older).error


@pytest.mark.parametrize(("keep", "sent"), [("first", 0), ("latest", 2)])
def test_delayed_calls_are_merged_and_run_at_the_earliest_time(postroom, keep, sent):
    ran = []

    @job(unique_by="user", keep=keep)
    def send_digest(user: int, number: int) -> None:
        ran.append((number, broker().clock() - began))

    began = broker().clock()
    ids = [send_digest.with_options(delay=600 * (number + 1)).enqueue(7, number) for number in range(3)]
    assert send_digest.status(ids[0]).state == "delayed"
    postroom.drain()
    assert ran == [(sent, pytest.approx(600, abs=30))]


def test_a_job_stays_delayed_if_a_deploy_removes_its_unique_key(postroom):
    starts = []

    @job
    def remind() -> None:
        starts.append(broker().clock())

    due = broker().clock() + 600
    broker().publish(remind.queue.name, [Message(new_id(), b"{}", {"postroom-not-before": due}, time.time())], 0, 1)
    postroom.drain()
    assert starts == [pytest.approx(due, abs=30)]
