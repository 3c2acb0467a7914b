"""The pages group what belongs together, leave out what says nothing, and state a limit only when it is reached."""

import re
import time

import msgspec
import pytest
from checks.clients import dashboard_site, get_html, root, staff
from checks.sample_health import publish_metrics, set_problems

from postroom import Run, flow
from postroom.base.policy.checks import CheckState, Level
from postroom.base.policy.report import ConsumerReport, HeldEventReport
from postroom.base.problem import Problem
from postroom.base.wire.message import Message, new_id
from postroom.base.wire.steps import RecordedStep
from postroom.brokers.segments import GapRow
from postroom.core.consumer.recording.metrics_records import METRICS, Cost, Counts, MetricsRecord
from postroom.core.history.attempt import RecordedAttempt
from postroom.core.history.store import store_of
from postroom.core.runtime.runtime import broker
from testbed.waiting import TIMEOUT, eventually

__all__ = ["dashboard_site", "root", "staff"]

BOX = "What is not known"


@pytest.fixture
def record(monkeypatch, tmp_path):
    """Adds attempts to the history of a broker on SQLite, for a worker that is still running."""
    monkeypatch.setenv("POSTROOM_BROKER", f"sqlite:///{tmp_path}/postroom.db")
    broker().declare("orders")
    store = store_of(broker())

    def add(*attempts, gaps=()):
        now = time.time()
        store.append(store.pack(list(attempts)), [GapRow("worker", now, now + 600, "pending", "orders"), *gaps])

    return add


def make_problem(queue, state, what="Something is wrong.", error=""):
    return Problem(Level.WARNING, state, queue, what, queue=queue, error=error)


def read_bars(html):
    """Returns the duration, the position and the width of each bar of a flow's timeline."""
    bars = re.findall(r'<span>([^<]*)</span></small>\s*<svg[^>]*><rect x="([\d.]+)%" width="([\d.]+)%"', html)
    return [(duration, round(float(x)), round(float(width))) for duration, x, width in bars]


def test_the_problems_of_a_queue_are_shown_together(root, monkeypatch):
    set_problems(
        monkeypatch,
        make_problem("orders", CheckState.FAILING, "Every job is failing. It began with v1.2 today.", "KeyError: a"),
        make_problem("billing", CheckState.FAILING),
        make_problem("orders", CheckState.DEAD_LETTERS, "It has dead letters.", "KeyError: a"),
        make_problem("orders.steps", CheckState.DEAD_LETTERS),
    )
    html = get_html(root, "/queues/")
    assert sorted(re.findall(r'id="problems-of-([^"]+)"', html)) == ["billing", "orders"]
    group = html.partition('id="problems-of-orders"')[2].partition("</ul>")[0]
    assert "<strong>Every job is failing.</strong> It began with v1.2 today." in group
    assert "<strong>It has dead letters.</strong>" in group
    assert "orders (steps)" in group
    assert group.count("KeyError: a") == 1


def test_further_problems_are_folded_away_and_their_kinds_are_named(root, monkeypatch):
    problems = [make_problem(f"queue{number:02}", CheckState.DEAD_LETTERS) for number in range(60)]
    set_problems(monkeypatch, *problems, make_problem("zone", CheckState.PAUSED))
    shown, _, folded = get_html(root, "/queues/").partition('id="more-problems"')
    assert shown.count('id="problems-of-') == 4
    assert "57 more problems: dead letters, paused" in folded
    assert "Showing 50 of these 57 problems" in folded


def test_an_update_has_the_same_links_as_the_page(root):
    def read_links(html):
        return re.findall(r'href="([^"]*#(?:queues|charts))"', html)

    broker().declare("orders")
    assert read_links(root.get("/queues/?live").json()["html"]) == read_links(get_html(root, "/queues/")) != []


@pytest.mark.medium
def test_an_empty_search_says_that_a_permission_is_missing(staff, root, record):
    def read_answer(client):
        return re.findall(r'<div class="empty">(.*?)</div>', get_html(client, "/queues/search/?q=ada@example.com"))[0]

    assert "You may not see the payloads of" in read_answer(staff)
    assert "You may not see" not in read_answer(root)


@pytest.mark.medium
def test_a_missing_payload_is_not_blamed_on_the_setting_alone(root, record):
    record(RecordedAttempt("orders", "order-1", time.time(), 0.5, "consumed"))
    assert "Either somebody has erased the data, or" in get_html(root, "/queues/event/orders/?id=order-1")


@pytest.mark.medium
def test_routine_gaps_do_not_open_the_box(root, record):
    record(RecordedAttempt("orders", "order-1", time.time(), 0.5, "consumed"))
    for path in ("event/orders/?id=order-1", "search/", "search/?q=order-1", "search/?q=order-2"):
        assert BOX not in get_html(root, f"/queues/{path}"), path
    note = "last few seconds"
    assert note not in get_html(root, "/queues/event/orders/?id=order-1") + get_html(root, "/queues/search/")
    assert note in get_html(root, "/queues/search/?q=order-1").partition("Missing a job?")[2]
    assert note in get_html(root, "/queues/search/?q=order-2").partition("A matching job may still exist")[2]


@pytest.mark.medium
def test_unusual_gaps_open_the_box(root, record):
    now = time.time()
    record(RecordedAttempt("orders", "order-1", now - 60, 0.5, "consumed"))
    assert BOX in get_html(root, "/queues/search/?since=3d")  # The history begins later.
    record(RecordedAttempt("orders", "order-2", now, 0.5, "consumed"), gaps=[GapRow("lost", now, now, "killed", "")])
    for path in ("event/orders/?id=order-1", "search/", "search/?q=order-1"):
        assert BOX in get_html(root, f"/queues/{path}"), path


@pytest.mark.medium
def test_memory_that_queues_have_shared_is_not_given_as_a_range(root):
    costs = {"orders": Cost(memory=0, most_memory=121_000_000), "own": Cost(memory=9_000_000, most_memory=9_000_000)}
    for queue in costs:
        broker().declare(queue)
    metrics = MetricsRecord("host", 1, time.time(), dict.fromkeys(costs, Counts(1)), costs=costs)
    broker().publish(METRICS, [Message(new_id(), msgspec.json.encode(metrics), {}, time.time())], 0, TIMEOUT)
    eventually(lambda: ">9 MB<" in get_html(root, "/queues/?sort=memory"))
    html = get_html(root, "/queues/?sort=memory")
    assert ">shared<" in html
    assert "121 MB" not in html
    assert "“Shared” means" in html
    assert "“Shared” means" not in get_html(root, "/queues/?sort=memory&find=own")


@pytest.mark.medium
def test_the_bars_of_a_flow_share_a_scale_and_leave_out_the_wait_for_a_worker(root, record):
    start = time.time() - 100
    items = (
        RecordedStep("pack", "done", start + 60, item_id="i1"),
        RecordedStep("bill", "done", start + 70, item_id="i2"),
    )
    steps = (
        RecordedStep("check", "done", start + 41),
        RecordedStep("all", "done", start + 70, done=2, items=2, parts=items, item_id="i"),
        RecordedStep("ship", "done", start + 100),
    )
    record(
        RecordedAttempt(
            "orders", "order-1", start + 100, 2, "consumed", ending="done", timeline=steps, published=start
        ),
        RecordedAttempt("orders.steps", "i1", start + 60, 10, "consumed", parent_id="order-1"),
        RecordedAttempt("orders.steps", "i2", start + 70, 20, "consumed", parent_id="order-1"),
    )
    path = "/queues/queue/orders/flow/?id=order-1"
    assert read_bars(get_html(root, path))[0] == ("at most 41 s", 0, 41)  # The history lacks the first attempt.
    record(RecordedAttempt("orders", "order-1", start + 42, 2, "consumed", step="all"))
    expected = [("1 s", 40, 1), ("20 s", 50, 20), ("10 s", 50, 10), ("20 s", 50, 20), ("2 s", 98, 2)]
    assert read_bars(get_html(root, path)) == expected


@pytest.mark.medium
def test_the_time_as_a_dead_letter_is_no_part_of_a_step(root, record):
    start = time.time() - 20
    steps = (RecordedStep("ship", "done", start + 20),)
    record(
        RecordedAttempt("orders", "order-1", start + 1, 1, "buried", step="ship"),
        RecordedAttempt(
            "orders", "order-1", start + 20, 2, "consumed", ending="done", timeline=steps, published=start
        ),
    )
    assert read_bars(get_html(root, "/queues/queue/orders/flow/?id=order-1")) == [("2 s", 90, 10)]


@pytest.mark.medium
def test_the_page_of_a_paused_flow_says_so(root):
    flow_id = new_id()
    broker().publish("payouts", [Message(flow_id, b"null", {}, time.time())], 0, TIMEOUT)
    path = f"/queues/queue/payouts/flow/?id={flow_id}"
    assert "it waits for a worker" in get_html(root, path)
    broker().pause("payouts")
    html = get_html(root, path)
    assert ">Paused" in html
    assert "No further step starts, because payouts is paused." in html
    assert "waits for a worker" not in html


@pytest.mark.medium
def test_a_flow_states_the_limits_that_it_reaches(root, record):
    now = time.time()
    failed = RecordedStep("item 7", "failed", now)
    steps = [RecordedStep(f"step#{number}", "done", now) for number in range(499)]
    steps.append(RecordedStep("each", "failed", now, done=2001, items=2001, parts=(failed,)))
    record(
        RecordedAttempt("orders", "large", now, 1, "consumed", ending="done", timeline=tuple(steps)),
        RecordedAttempt("orders", "small", now, 1, "consumed", ending="done", timeline=(steps[0],)),
    )
    for note in ("the latest 500 steps", "more than 20 items", "the latest 2,000 attempts"):
        assert note in get_html(root, "/queues/queue/orders/flow/?id=large")
        assert note not in get_html(root, "/queues/queue/orders/flow/?id=small")


@pytest.mark.medium
def test_a_job_states_the_limits_that_it_reaches(root, record):
    now = time.time()
    attempts = [RecordedAttempt("orders", "parent", now, 1, "failed", attempt=number + 1) for number in range(101)]
    children = [RecordedAttempt("orders", f"child-{n}", now, 1, "consumed", parent_id="parent") for n in range(51)]
    record(*attempts, *children)
    html = get_html(root, "/queues/event/orders/?id=parent")
    assert "latest 100 attempts" in html
    assert "Showing up to 50 jobs in each state" in html


@pytest.mark.parametrize(("length", "is_cut"), [(10, False), (2000, True)])
def test_a_payload_that_the_worker_has_cut_says_so(root, monkeypatch, length, is_cut):
    answer = HeldEventReport(running=True, attempt=1, error="", progress=None, payload="1" * length)
    monkeypatch.setattr(broker(), "shows_events", False)
    monkeypatch.setattr(broker(), "ask", lambda question, seconds, take: take("worker", answer))
    assert ("only the first 2 kB" in get_html(root, "/queues/event/orders/?id=7")) == is_cut


def test_the_waiting_jobs_state_their_limit_when_it_is_reached(root):
    path = "/queues/queue/orders/waiting/"
    broker().publish("orders", [Message(new_id(), b"{}", {}, time.time())], 0, TIMEOUT)
    assert "Showing the" not in get_html(root, path)
    broker().publish("orders", [Message(new_id(), b"{}", {}, time.time()) for _ in range(50)], 0, TIMEOUT)
    assert "Showing the first 50 jobs" in get_html(root, path)


def test_a_single_worker_without_a_release_needs_no_comparison_and_no_column(root, monkeypatch):
    report = ConsumerReport("consumer all (pid 6) on web-1", "orders", 99, 1, None, 0, 0, 0, None, None)
    monkeypatch.setattr(type(broker()), "reports", lambda *_, **__: [report])
    publish_metrics(90, orders=Counts(5, 1))
    eventually(lambda: ">1 failed<" in get_html(root, "/queues/queue/orders/"))
    assert "Failures by worker" not in get_html(root, "/queues/queue/orders/")
    assert "of them dead</small>" not in get_html(root, "/queues/queue/orders/")
    workers = get_html(root, "/queues/consumers/").partition('id="consumers"')[2].partition("</table>")[0]
    assert "web-1" in workers
    assert "Release" not in workers


def test_a_flow_that_returns_nothing_shows_no_result(root, postroom):
    @flow
    def echo(run: Run, value: int | None) -> int | None:
        return value

    ids = {value: echo.enqueue(value) for value in (None, 0)}
    postroom.drain()
    for path in ("/queues/queue/echo/flow/", "/queues/event/echo/"):
        assert 'id="result"' in get_html(root, f"{path}?id={ids[0]}")
        assert 'id="result"' not in get_html(root, f"{path}?id={ids[None]}")


@pytest.mark.parametrize(("what", "count"), [("The queue is paused.", 1), ("It was paused 8 minutes ago.", 0)])
def test_the_age_of_a_problem_is_not_given_twice(root, monkeypatch, what, count):
    problem = make_problem("orders", CheckState.PAUSED, what)
    set_problems(monkeypatch, msgspec.structs.replace(problem, since=time.time() - 460))
    assert get_html(root, "/queues/").count("Began <time") == count
