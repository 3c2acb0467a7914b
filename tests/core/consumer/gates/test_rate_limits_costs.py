"""A cost rate is reached and kept, on all workers together, also by calls that came without a cost."""

import importlib
import random
import time
from itertools import pairwise

import pytest

from postroom.base.wire import headers as h
from postroom.core.runtime.runtime import broker
from postroom.operate.events.dead import replace_dead_letter
from postroom.operate.health.listing import list_queues
from postroom.operate.health.problems import ProblemFinder
from tests.core.consumer.simulated import under_worker

APP = "tests.apps.costly_jobs"

pytestmark = under_worker


@pytest.fixture(params=["lines", "rabbitmq"])
def each_broker(request, simulated):
    if request.param == "rabbitmq":
        request.getfixturevalue("_simulated_rabbitmq")


on_each_broker = pytest.mark.usefixtures("each_broker")


def serve(stage, queue, count, workers=1):
    """Starts workers, and returns the time and the tokens of the first ``count`` starts."""
    for _ in range(workers):
        stage.consumer("--queue", queue, app=APP)
    return await_starts(stage, count)


def await_starts(stage, count):
    while len(stage.effects("begin")) < count:
        earlier_count = len(stage.effects("begin"))
        for _ in range(120):
            time.sleep(1)
            if len(stage.effects("begin")) > earlier_count:
                break
        else:
            pytest.fail(f"only {earlier_count} of {count} jobs have started")
    return [(effect["at"], effect["n"]) for effect in stage.effects("begin")][:count]


def tokens_per_second(starts):
    return sum(tokens for _, tokens in starts[:-1]) / (starts[-1][0] - starts[0][0])


def most_in(period, starts):
    """Returns the most starts in a period, and the most tokens in one apart from those of its last start."""
    windows = [[tokens for at, tokens in starts if begin <= at < begin + period] for begin, _ in starts]
    return max(map(len, windows)), max(sum(window[:-1]) for window in windows)


def assert_spaced_by_cost(starts):
    for (earlier, tokens), (later, _) in pairwise(starts):
        assert later - earlier == pytest.approx(tokens / 1000, abs=0.1)


@pytest.mark.medium
@on_each_broker
@pytest.mark.parametrize(("workers", "seconds"), [(1, 0.0), (3, 0.3)])
def test_a_backlog_reaches_the_cost_rate_and_keeps_it(simulated, workers, seconds):
    dice = random.Random(1)
    calls = [(dice.choice([0, 2.5, 40, 300, 1500]), seconds) for _ in range(120)]
    importlib.import_module(APP).only_tokens.enqueue_many(calls)
    starts = serve(simulated, "only_tokens", len(calls), workers)
    assert tokens_per_second(starts) >= 900
    assert most_in(10, starts)[1] <= 10_050


@pytest.mark.slow
@pytest.mark.parametrize(
    ("each_broker", "stretches"),
    [
        pytest.param("lines", [[10] * 520], id="cheap"),
        pytest.param("lines", [[10, 230] * 260], id="alternating"),
        pytest.param("lines", [([10] * 9 + [2000]) * 32], id="rarely expensive"),
        pytest.param("lines", [[5] * 50, [600] * 110], id="cheap and then expensive"),
        pytest.param("rabbitmq", [[10, 230] * 260], id="alternating on RabbitMQ"),
        pytest.param("rabbitmq", [[5] * 50, [600] * 110], id="cheap and then expensive on RabbitMQ"),
    ],
    indirect=["each_broker"],
)
def test_both_rates_hold_and_the_tighter_one_is_reached(simulated, each_broker, stretches):
    costs = [tokens for stretch in stretches for tokens in stretch]
    importlib.import_module(APP).both.enqueue_many([(tokens, 0.05) for tokens in costs])
    starts = serve(simulated, "both", len(costs), workers=2)
    most_starts, most_tokens = most_in(60, starts)
    assert most_starts <= 501
    assert most_tokens <= 60_000
    least_seconds = sum(max(len(stretch) * 60 / 500, sum(stretch) / 1000) for stretch in stretches)
    assert least_seconds / (starts[-1][0] - starts[0][0]) >= 0.9


@pytest.mark.medium
@on_each_broker
def test_the_largest_call_starts_in_its_turn_among_small_ones(simulated):
    costs = [50] * 20 + [10_000] + [50] * 20
    importlib.import_module(APP).only_tokens.enqueue_many([(tokens,) for tokens in costs])
    starts = serve(simulated, "only_tokens", len(costs))
    assert [tokens for _, tokens in starts] == costs
    assert_spaced_by_cost(starts)


@pytest.mark.medium
@on_each_broker
def test_each_key_has_its_own_cost_rate(simulated):
    importlib.import_module(APP).by_customer.enqueue_many([(2000, 7)] * 4 + [(500, 8)] * 10)
    serve(simulated, "by_customer", 14)
    effects = simulated.effects("begin")
    for customer in (7, 8):
        assert_spaced_by_cost([(effect["at"], effect["n"]) for effect in effects if effect["customer"] == customer])


@pytest.mark.slow
@on_each_broker
def test_a_long_backlog_of_one_key_reaches_its_cost_rate(simulated):
    importlib.import_module(APP).by_customer.enqueue_many([(100, 7), (900, 7), (20, 7)] * 80)
    starts = serve(simulated, "by_customer", 240)
    assert tokens_per_second(starts) >= 900
    assert most_in(10, starts)[1] <= 10_050


@pytest.mark.medium
@on_each_broker
def test_each_job_of_a_shared_queue_has_its_own_cost(simulated):
    app = importlib.import_module(APP)
    for _ in range(3):
        app.complete.enqueue(700)
        app.embed.enqueue("x" * 300)
    starts = serve(simulated, "model", 6)
    assert [tokens for _, tokens in starts] == [700, 300] * 3
    assert_spaced_by_cost(starts)


def test_each_retry_costs_again(simulated):
    importlib.import_module(APP).retried.enqueue(2000)
    assert_spaced_by_cost(serve(simulated, "retried", 3))


@pytest.mark.medium
def test_a_scheduled_run_costs_what_its_defaults_say(simulated):
    assert_spaced_by_cost(serve(simulated, "scheduled", 3))


@pytest.mark.medium
@on_each_broker
@pytest.mark.parametrize("header", [None, "much", -5, 1e12, float("nan")])
def test_a_call_without_a_valid_cost_is_counted_with_its_true_one(simulated, header):
    headers = None if header is None else {h.COST: header}
    simulated.publish("only_tokens", *[{"tokens": 200}, {"tokens": 1000}, {}] * 10, headers=headers)
    starts = serve(simulated, "only_tokens", 30)
    time.sleep(3)
    assert sorted(simulated.ns("begin")) == [200] * 10 + [500] * 10 + [1000] * 10
    assert_spaced_by_cost(starts)
    assert "WARNING" not in simulated.log()


@pytest.mark.medium
@on_each_broker
def test_computing_a_cost_uses_none_of_the_other_rate(simulated):
    simulated.publish("both", *[{"tokens": 1}] * 150)
    starts = serve(simulated, "both", 150, workers=2)
    assert 0.9 <= 149 / (starts[-1][0] - starts[0][0]) * 60 / 500 <= 1.01


@pytest.mark.medium
def test_calls_without_a_cost_keep_their_order(simulated):
    simulated.publish("ordered", *({"tokens": 300 + number, "customer": 7} for number in range(8)))
    starts = serve(simulated, "ordered", 8, workers=2)
    assert [tokens for _, tokens in starts] == list(range(300, 308))
    assert_spaced_by_cost(starts)


@pytest.mark.medium
@on_each_broker
def test_a_call_whose_cost_cannot_be_counted_is_a_dead_letter_and_delays_nothing(simulated):
    raising, negative = simulated.publish("divided", {"divisor": 0}, {"divisor": -1})
    (too_large,) = simulated.publish("only_tokens", {"tokens": 10_001})
    simulated.publish("divided", {"divisor": 4})
    simulated.consumer("--queue", "divided", "--queue", "only_tokens", app=APP)
    simulated.until(lambda: len(simulated.dead("divided")) == 2 and simulated.dead("only_tokens"))
    reasons = simulated.reasons("divided") | simulated.reasons("only_tokens")
    assert "all 2 attempts failed, the last with ZeroDivisionError" in reasons[raising]
    assert "is -1000; give a number of at least 0" in reasons[negative]
    assert "is 10001.0, which can never fit cost_rate='10000/10s'" in reasons[too_large]
    simulated.until(lambda: simulated.ns("begin") == [4])


@pytest.mark.medium
def test_an_edited_dead_letter_costs_what_its_new_arguments_say(simulated):
    app = importlib.import_module(APP)
    simulated.publish("only_tokens", {"tokens": 10_001})
    simulated.consumer("--queue", "only_tokens", app=APP)
    simulated.until(lambda: simulated.dead("only_tokens"))
    (letter,) = simulated.dead("only_tokens")
    letter.headers[h.COST] = 1
    replace_dead_letter(broker(), "only_tokens", letter, '{"tokens": 4000}')
    app.only_tokens.enqueue(1)
    assert_spaced_by_cost(await_starts(simulated, 2))


@pytest.mark.medium
def test_a_changed_cost_rate_applies_to_the_pending_wait_and_can_be_restored(simulated):
    app = importlib.import_module(APP)
    app.only_tokens.enqueue_many([(8000,)] * 5)
    serve(simulated, "only_tokens", 1, workers=2)
    app.only_tokens.set_limits(cost_rate="4000/s")
    await_starts(simulated, 3)
    app.only_tokens.set_limits(cost_rate=None)
    gaps = [later - earlier for (earlier, _), (later, _) in pairwise(await_starts(simulated, 5))]
    assert gaps == pytest.approx([2, 2, 8, 8], abs=0.3)


@pytest.mark.medium
def test_a_key_gets_a_cost_rate_of_its_own_even_below_the_cost_of_its_calls(simulated):
    app = importlib.import_module(APP)
    app.by_customer.set_limits(key=7, cost_rate="250/s")
    app.by_customer.enqueue_many([(1000, 7), (1000, 8)] * 3)
    serve(simulated, "by_customer", 6)
    for customer, gap in ((7, 4), (8, 1)):
        times = [effect["at"] for effect in simulated.effects("begin") if effect["customer"] == customer]
        assert [later - earlier for earlier, later in pairwise(times)] == pytest.approx([gap, gap], abs=0.3)


@pytest.mark.medium
def test_a_queue_that_waits_after_a_large_call_is_not_stuck(simulated):
    importlib.import_module(APP).daily.enqueue_many([(1,), (1,), (500_000,), (1,)])
    serve(simulated, "daily", 3)
    time.sleep(600)
    problems = ProblemFinder(broker()).find_in_queues(list_queues(broker(), ["daily"], []))
    assert "stuck" not in [problem.state for problem in problems]
    assert simulated.ns("begin") == [1, 1, 500_000]
