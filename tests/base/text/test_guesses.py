"""A name from another task queue fails with an error that gives Postroom's equivalent."""

import re
from typing import Any

import pytest

import postroom
from postroom import Queue, Run, flow, job
from postroom.cli.main import main
from postroom.errors import PostroomError

pytestmark = pytest.mark.usefixtures("own_registry")


@pytest.mark.parametrize(
    ("guess", "ours"),
    [
        ("add.enqueue_in(5, 1)", "add.with_options(delay=…).enqueue(…)"),
        ("add.enqueue_at(5, 1)", "add.with_options(at=…).enqueue(…)"),
        ("add.aget_result('id')", "await add.aresult(id)"),
        ("add.s(1)", "run.step(add, …)"),
        ("sell.kiq(1)", "await sell.aenqueue(…)"),
        ("add.with_options(delay=5).defer(1)", "add.enqueue(…)"),
        ("add.with_options(delay=5).result('id')", "the job itself has result"),
        ("Queue('mail').enqueue(add, 1)", "function.enqueue(…)"),
        ("add.enqueue(1, countdown=5)", "with_options(delay=…)"),
        ("add.enqueue(1, delay=5)", "with_options(delay=…)"),
        ("add.enqueue(1, _defer_by=5)", "with_options(delay=…)"),
        ("add.enqueue(args=[1])", "the function's own arguments"),
        ("sell.enqueue(1, eta=5)", "with_options(at=…)"),
        ("add.with_options(schedule_in=5)", "did you mean 'delay'?"),
        ("add.with_options(max_retries=5)", "@job(max_attempts=…), which counts the first attempt too"),
        ("add.enqueue(1, retries=5)", "@job(max_attempts=…), which counts the first attempt too"),
        ("Queue('mail', max_retries=3)", "did you mean 'max_attempts', which counts the first attempt too?"),
        ("job(max_tries=3)(plain)", "did you mean 'max_attempts'?"),
        ("add.with_options(queue='mail')", "@job(queue=…)"),
        ("job(rate_limit_key='github')(plain)", "@job(queue=Queue(…, rate=…))"),
        ("job(bucket='github')(plain)", "@job(queue=Queue(…, rate=…))"),
        ("job(queue_name='github')(plain)", "@job(group=…)"),
        ("job(bind=True, countdown=1)(plain)", "current_job() in the function. It has no option 'countdown': write"),
        ("job(result_ttl=60)(plain)", "did you mean 'keep_results'?"),
        ("flow(retries=3)", "did you mean 'max_attempts', which counts the first attempt too?"),
        ("add.enqueue(7, session=None)", "for session=, write with_options(connection=…)"),
        ("add.with_options(session=None)", "did you mean 'connection'?"),
        ("flow(time_limit=3)", "did you mean 'timeout'?"),
        ("Queue('mail', rate_limit='1/s')", "did you mean 'rate'?"),
        ("Queue('mail', job_timeout=5)", "@job(queue=…, timeout=…)"),
        ("from postroom import shared_task", "@job"),
        ("from postroom import job, periodic_task", "@job(every="),
        ("from postroom import AsyncResult", "my_job.result(id)"),
        ("postroom.enqueue(add, 1)", "my_job.enqueue(…)"),
    ],
)
def test_a_guessed_call_fails_with_our_spelling(guess: str, ours: str) -> None:
    @job
    def add(a: int) -> None: ...

    @flow
    def sell(run: Run, order: int) -> None: ...

    def plain() -> None: ...

    names: dict[str, Any] = {"postroom": postroom, "job": job, "flow": flow, "Queue": Queue}
    with pytest.raises((AttributeError, ImportError, PostroomError), match=re.escape(ours)):
        exec(guess, {**names, "add": add, "sell": sell, "plain": plain})


def test_a_guessed_name_does_not_exist() -> None:
    assert not hasattr(postroom, "task")
    assert not hasattr(Queue("mail"), "enqueue")
    with pytest.raises(ImportError, match="cannot import name 'nothing'"):
        exec("from postroom import nothing", {})


@pytest.mark.parametrize(
    ("guess", "ours"),
    [
        ("worker --burst", "write --until-empty"),
        ("-A shop worker", "worker --app MODULE"),
        ("process_queue --burst", "write --until-empty"),
        ("process_queue --all --workers=4", "write --processes N"),
    ],
)
def test_a_guessed_command_fails_with_our_spelling(guess: str, ours: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(guess.split()) == 2
    assert ours in capsys.readouterr().err
