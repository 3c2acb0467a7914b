"""``current_job().is_last_attempt``."""

import pytest

from postroom import Queue, RetryRule, current_job, flow, job

pytestmark = pytest.mark.usefixtures("own_registry")

RULES = {OSError: RetryRule(max_attempts=4), KeyError: RetryRule(max_attempts=1), EOFError: RetryRule(drop=True)}

answers = []


@pytest.fixture(autouse=True)
def forget_answers():
    answers.clear()


def fail(number: int = 0) -> None:
    answers.append(current_job().is_last_attempt)
    raise OSError


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize(("error", "attempts"), [(ValueError, 2), (ConnectionError, 4), (KeyError, 1), (EOFError, 1)])
def test_the_rule_of_the_handled_exception_decides(postroom, is_shared, error, attempts):
    @job(queue=Queue("hooks", max_attempts=7) if is_shared else None, max_attempts=2, retry_rules=RULES)
    def deliver() -> None:
        try:
            raise error
        except error:
            answers.append(current_job().is_last_attempt)
            raise

    deliver.enqueue()
    postroom.drain(raises=False)
    assert answers == [False] * (attempts - 1) + [True]


def test_without_an_exception_the_most_patient_rule_decides(postroom):
    job("deliver", max_attempts=2, retry_rules=RULES)(lambda: fail()).enqueue()
    postroom.drain(raises=False)
    assert answers == [False, False, False, True]


@pytest.mark.parametrize("kind", ["inline", "parallel", "job"])
def test_a_step_has_its_own_attempts(postroom, kind):
    step = job("deliver", max_attempts=5)(lambda: fail()) if kind == "job" else fail

    @flow
    def notify(run) -> None:
        limited = run.options(max_attempts=2)
        if kind == "parallel":
            limited.each(step, [1])
        else:
            limited.step(step)

    notify.enqueue()
    postroom.drain(raises=False)
    assert answers == [False, True]


def test_a_direct_call_is_not_the_last_attempt():
    assert job("deliver")(lambda: current_job().is_last_attempt)() is False
