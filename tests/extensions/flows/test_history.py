"""Which checkpoint a call gets when the code changes while a flow waits."""

import sys
from dataclasses import field, make_dataclass
from functools import partial
from itertools import permutations
from types import ModuleType

import msgspec
import pydantic
import pytest

from postroom import (
    Queue,
    event_status,
    flow,
    idempotency_key,
    list_flows,
    notify_flow,
    queue_json_publish,
    rewind_flow,
)
from tests.extensions.flows.effects import broken, do, effects, requeue


@pytest.fixture
def deploy(postroom):
    """Returns a function that runs a flow's old code until it waits, and then its new code. It returns the status."""

    def deploy(old, new, between=lambda: None):
        code = [old]

        @flow(Queue("shop", int, max_attempts=1))
        def sell(run, order):
            code[0](run)
            run.wait_for("go")

        event = queue_json_publish("shop", 7)
        postroom.drain()
        code[0] = new
        between()
        notify_flow("shop", event, "go")
        postroom.drain(raises=False)
        return event_status("shop", event)

    return deploy


@pytest.fixture
def module(monkeypatch):
    """Returns a function that creates a module with a function ``send``."""

    def module(name):
        created = ModuleType(name)
        exec(f"def send(order):\n    do('{name}')", vars(created))
        created.do = do
        monkeypatch.setitem(sys.modules, name, created)
        return created

    return module


def charge(order):
    do("charge")


def check(order):
    do("check")


def test_a_function_of_the_same_name_in_another_module_is_another_step(deploy, module):
    mail, sms = module("mail"), module("sms")
    status = deploy(lambda run: run.step(mail.send, 7), lambda run: (run.step(sms.send, 7), run.step(mail.send, 7)))
    assert (status.state, effects) == ("dead", ["mail"])
    assert "the new step 'send#2' would run before it" in status.error


def test_a_function_that_has_left_its_module_is_the_same_step(deploy, module):
    old, new = module("old"), module("new")
    status = deploy(
        lambda run: run.step(old.send, 7), lambda run: run.step(new.send, 7), lambda: delattr(old, "send")
    )
    assert (status.state, effects) == ("done", ["old"])


def test_a_partial_is_identified_by_its_function(deploy):
    status = deploy(
        lambda run: run.step(partial(charge, 7)),
        lambda run: (run.step(partial(check, 7)), run.step(partial(charge, 7))),
    )
    assert (status.state, effects) == ("dead", ["charge"])
    assert "the new step 'partial#2' would run before it" in status.error


def is_risky() -> bool:
    return bool(do("risk"))


INSERTED = {
    "before a step": lambda run: (run.step(check, 7), run.step(charge, 7)),
    "before the current wait": lambda run: (run.step(charge, 7), run.step(check, 7)),
    "in parallel": lambda run: (run.each(check, [7]), run.step(charge, 7)),
    "in the place of a step": lambda run: run.step(check, 7),
    "as a guard": lambda run: run.step(is_risky) or run.step(charge, 7),
}


@pytest.mark.parametrize("new", INSERTED.values(), ids=INSERTED)
def test_a_new_step_at_a_place_that_the_flow_has_passed_is_refused(deploy, new):
    status = deploy(lambda run: run.step(charge, 7), new)
    assert (status.state, effects) == ("dead", ["charge"])
    assert "FlowChanged" in status.error
    assert "put it under run.patched" in status.error


def test_the_function_sees_no_result_of_a_step_that_has_not_run(deploy):
    seen = []
    deploy(lambda run: run.step(charge, 7), lambda run: (seen.append(run.step(is_risky)), run.step(charge, 7)))
    assert seen == []


def with_lambdas(run, checks):
    if checks:
        run.step(lambda: check(7))
    run.step(lambda: charge(7))


class Channel:
    def __init__(self, name):
        self.name = name

    def send(self):
        do(self.name)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (partial(with_lambdas, checks=False), partial(with_lambdas, checks=True)),
        (lambda run: run.step(partial(charge, 7)), lambda run: [run.step(partial(charge, n)) for n in (8, 7)]),
        (lambda run: run.step(charge, {1: 2}), lambda run: run.step(charge, {1: 3})),
        (lambda run: run.step(Channel("charge").send), lambda run: [run.step(Channel(n).send) for n in "ab"]),
        (lambda run: run.step(charge, 7), lambda run: run.each(charge, [7])),
        (partial(with_lambdas, checks=False), lambda run: run.step(charge, 7)),
        (lambda run: run.all(partial(charge, 7)), lambda run: run.all(partial(check, 7), partial(charge, 7))),
    ],
    ids=["lambda", "partial", "integer keys", "another instance", "parallel", "without its lambda", "all"],
)
def test_an_ambiguous_change_is_refused(deploy, old, new):
    status = deploy(old, new)
    assert "FlowChanged" in status.error
    assert effects == ["charge"]


def test_a_named_step_may_get_another_function(deploy):
    status = deploy(lambda run: run.step(charge, 7), lambda run: run.options(name="charge").step(check, 7))
    assert (status.state, effects) == ("done", ["charge"])


def test_finished_calls_may_change_places(deploy):
    status = deploy(
        lambda run: [run.step(do, each) for each in "ab"], lambda run: [run.step(do, each) for each in "ba"]
    )
    assert (status.state, effects) == ("done", ["a", "b"])


@pytest.mark.parametrize(
    "define",
    [
        lambda more: make_dataclass("Order", ["id", *(("tags", list, field(default_factory=list)) for _ in more)]),
        lambda more: msgspec.defstruct("Order", ["id", *(("coupon", str, "") for _ in more)]),
        lambda more: pydantic.create_model("Order", id=(int, ...), **dict.fromkeys(more, (str, ""))),
    ],
    ids=["dataclass", "struct", "pydantic"],
)
@pytest.mark.parametrize(("order", "state"), [(7, "done"), (8, "dead")])
def test_an_argument_may_gain_a_field_but_not_change(deploy, define, order, state):
    old, new = define([])(id=7), define(["coupon"])(id=order)
    status = deploy(lambda run: run.step(charge, [old]), lambda run: run.step(charge, [new]))
    assert (status.state, effects) == (state, ["charge"])


def test_a_patch_applies_only_to_flows_that_have_not_passed_it(postroom):
    deployed = []

    @flow("shop")
    def sell(run, name):
        run.wait_for("first")
        if deployed and run.patched("sms"):
            run.step(do, f"sms {name}")
        run.wait_for("second")
        if deployed and run.patched("sms"):
            run.step(do, f"second sms {name}")

    for name in ("early", "late"):
        queue_json_publish("shop", name, event_id=name)
    notify_flow("shop", "early", "first")
    postroom.drain()
    deployed.append(True)
    notify_flow("shop", "late", "first")
    postroom.drain()
    for name in ("early", "late"):
        notify_flow("shop", name, "second")
    postroom.drain()
    assert effects == ["sms late", "second sms late"]
    assert [event_status("shop", name).state for name in ("early", "late")] == ["done", "done"]


FORMS = [
    lambda run: run.step(charge, 7),
    lambda run: run.step(partial(charge, 7)),
    lambda run: run.options(name="pay").step(charge, 7),
]


@pytest.mark.parametrize(("old", "new"), list(permutations(FORMS, 2)))
def test_a_call_in_another_form_is_the_same_step(deploy, old, new):
    assert (deploy(old, new).state, effects) == ("done", ["charge"])


def test_a_removed_step_affects_no_later_call_or_patch(postroom):
    deployed = []

    @flow("shop")
    def sell(run):
        if not deployed:
            run.step(do, "thank")
        run.wait_for("go")
        if run.patched("ask"):
            run.step(do, "ask")

    event = queue_json_publish("shop", None)
    postroom.drain()
    deployed.append(True)
    notify_flow("shop", event, "go")
    postroom.drain()
    assert effects == ["thank", "ask"]


def test_a_wait_that_gets_another_name_keeps_its_timeout(deploy):
    def wait(run, *names):
        try:
            run.step(do, run.wait_for_any(*names, timeout=1)[0])
        except TimeoutError:
            run.step(do, "timeout")

    def pay():
        (waiting,) = list_flows("shop")
        notify_flow("shop", waiting.id, "paid")

    status = deploy(lambda run: wait(run, "paid"), lambda run: wait(run, "paid", "cancelled"), pay)
    assert (status.state, effects) == ("done", ["timeout"])


def pay(cents):
    effects.append((cents, idempotency_key()))
    do("answer")


@pytest.fixture
def deploy_after_failure(postroom):
    """Like ``deploy``, but the old code fails at the effect ``answer``, and the flow is requeued."""

    def deploy(old, new):
        code = [old]
        flow(Queue("shop", int, max_attempts=1))(lambda run, order: code[0](run))
        broken.add("answer")
        queue_json_publish("shop", 7, event_id="order")
        postroom.drain(raises=False)
        broken.clear()
        code[0] = new
        requeue("shop")
        postroom.drain(raises=False)
        return event_status("shop", "order")

    return deploy


@pytest.mark.parametrize(
    "new",
    [
        lambda run: run.step(partial(pay, 100)),
        lambda run: run.options(name="payment").step(pay, 100),
        lambda run: (run.patched("fee") and run.step(pay, 5), run.step(pay, 100)),
    ],
    ids=["partial", "named", "patched"],
)
def test_a_step_that_has_begun_keeps_its_key(deploy_after_failure, new):
    assert deploy_after_failure(lambda run: run.step(pay, 100), new).state == "done"
    first, second = (each for each in effects if isinstance(each, tuple))
    assert first == second


def test_a_step_that_has_begun_under_a_patch_stays_under_it(deploy_after_failure):
    def code(run):
        return run.patched("fee") and run.step(pay, 5)

    assert deploy_after_failure(code, code).state == "done"
    assert effects == [effects[0], effects[0], "answer"]


def test_no_call_takes_the_key_of_a_step_that_has_begun(postroom, deploy_after_failure):
    status = deploy_after_failure(lambda run: run.step(pay, 100), lambda run: [run.step(pay, n) for n in (5, 100)])
    assert "FlowChanged" in status.error
    assert len(effects) == 1
    assert f"may have had its effect under the key {effects[0][1]}" in status.error
    rewind_flow("shop", "order", "pay")
    postroom.drain()
    paid = [each for each in effects if isinstance(each, tuple)]
    assert [cents for cents, _ in paid] == [100, 5, 100]
    assert len({key for _, key in paid}) == 3


def test_no_new_step_runs_before_one_that_has_begun(deploy_after_failure):
    status = deploy_after_failure(
        lambda run: run.step(pay, 100), lambda run: (run.step(check, 7), run.step(pay, 100))
    )
    assert "FlowChanged" in status.error
    assert "check" not in effects


def test_the_last_finished_step_is_removed_while_the_next_one_fails(deploy_after_failure):
    status = deploy_after_failure(
        lambda run: (run.step(charge, 7), run.step(do, "answer")), lambda run: run.step(do, "answer")
    )
    assert (status.state, effects) == ("done", ["charge", "answer"])


def test_a_failed_step_that_has_not_asked_for_its_key_may_get_other_arguments(deploy_after_failure):
    status = deploy_after_failure(lambda run: run.step(do, "answer"), lambda run: run.step(do, "corrected"))
    assert (status.state, effects) == ("done", ["corrected"])
