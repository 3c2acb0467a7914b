"""A name from another task queue fails with an error that gives Postroom's equivalent."""

import re
from typing import Any
from unittest import mock

import pytest

import postroom
from postroom import Queue, Run, flow, job
from postroom.cli.main import main
from postroom.errors import PostroomError, did_you_mean

pytestmark = pytest.mark.usefixtures("own_registry")


@pytest.mark.parametrize(
    ("guess", "ours"),
    [
        ("job(retry_backoff_max=600)(plain)", "a list of delays"),
        ("job(max_atempts=3)(plain)", "did you mean 'max_attempts'?"),
        ("job(timeuot=3)(plain)", "did you mean 'timeout'?"),
        ("job(maxAttempts=3)(plain)", "did you mean 'max_attempts'?"),
        ("add.with_options(delay=5).defer(1)", "it has enqueue"),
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


@pytest.mark.parametrize("method", ["delay", "apply_async", "send", "retry", "start"])
def test_a_leftover_patch_of_another_librarys_method_fails(method: str) -> None:
    @job
    def add(a: int) -> None: ...

    @flow
    def sell(run: Run, order: int) -> None: ...

    for function in (add, sell):
        with pytest.raises(AttributeError, match=method), mock.patch.object(function, method):
            pass


FOREIGN_OPTIONS = {
    "Celery": "acks_late acks_on_failure_or_timeout after_return autoretry_for base bind compression countdown "
    "default_retry_delay dont_autoretry_for eta exchange ignore_result link link_error max_retries on_failure "
    "on_retry on_success "
    "pydantic rate_limit reject_on_worker_lost retry_backoff retry_backoff_max retry_jitter retry_kwargs "
    "retry_policy serializer shadow soft_time_limit store_errors_even_if_ignored time_limit track_started typing",
    "Dramatiq": "actor_class broker max_age max_backoff min_backoff notify_shutdown on_retry_exhausted pipe_ignore "
    "pipe_target retry_when store_results throws",
    "RQ": "at_front depends_on description failure_ttl job_timeout meta on_stopped pipeline result_ttl ttl",
    "Huey": "context retries retry_delay on_commit",
    "Procrastinate": "aliases exponential_wait linear_wait lock pass_context queueing_lock retry_exceptions wait",
    "Temporal": "backoff_coefficient cron_schedule execution_timeout heartbeat_timeout id_reuse_policy "
    "initial_interval maximum_attempts maximum_interval memo non_retryable_error_types run_timeout "
    "schedule_to_close_timeout schedule_to_start_timeout search_attributes start_to_close_timeout task_timeout",
    "Oban": "fields keys local_limit partition period scheduled_at states tags unique worker",
}
SAME_MEANING = {
    "at": "eta scheduled_at",
    "backoff": "default_retry_delay retry_backoff min_backoff retry_delay initial_interval",
    "delay": "countdown",
    "every": "cron_schedule",
    "expires": "max_age ttl",
    "headers": "meta",
    "keep_results": "store_results result_ttl",
    "key": "keys",  # the plural of an argument of set_limits
    "max_attempts": "max_retries retries maximum_attempts",
    "order_by": "lock",
    "rate": "rate_limit",
    "retry_rules": "autoretry_for dont_autoretry_for retry_when throws non_retryable_error_types",
    "timeout": "soft_time_limit time_limit job_timeout start_to_close_timeout",
    "unique_by": "queueing_lock unique",
    "urgent": "at_front",
}


@pytest.mark.parametrize("system", FOREIGN_OPTIONS)
def test_a_hint_never_suggests_an_option_with_another_meaning(system: str) -> None:
    @job
    def add(a: int) -> None: ...

    def plain() -> None: ...

    calls: list[Any] = [
        lambda **options: job(**options)(plain),
        lambda **options: Queue("mail", **options),
        flow,
        add.with_options,
        add.set_limits,
    ]
    for option in FOREIGN_OPTIONS[system].split():
        for call in calls:
            with pytest.raises((PostroomError, TypeError), match=option) as error:
                call(**{option: 1})
            for suggestion in re.findall(r"'(\w+)'", str(error.value).partition("did you mean")[2]):
                assert option in SAME_MEANING.get(suggestion, "").split(), error.value


def test_a_list_of_names_is_whole_or_says_that_it_is_cut() -> None:
    with pytest.raises(PostroomError, match=r"known are backoff, .* timeout, .* version$"):
        job(**{"jitter": 1})(lambda: None)  # type: ignore[call-overload]
    names = [f"queue{number:02}" for number in range(23)]
    assert did_you_mean("x", names).endswith("queue18, queue19 and 3 more")
    assert did_you_mean("x", names[:20]).endswith("queue18, queue19")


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
