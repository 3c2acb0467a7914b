"""The output of jobs and flows, as their readers get it."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from hashlib import blake2b
from itertools import islice

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from postroom import (
    AsyncRun,
    JobCancelled,
    Retry,
    Run,
    StepFailed,
    current_event,
    flow,
    job,
    notify_flow,
    restart_output,
    rewind_flow,
    write_output,
)
from postroom.errors import BrokerError, DeclarationError, JobFailed, PostroomError, ResultTimeout, WrongPayload
from postroom.extend import current_attempt
from postroom.extensions import output_reader
from postroom.extensions.output import writer
from postroom.extensions.results.output_rows import JOB, OutputPart, OutputRows
from postroom.extensions.results.results import results
from postroom.extensions.results.states import ResultState
from tests.extensions.conftest import SAAS

pytestmark = pytest.mark.usefixtures("own_registry")

FAILURES = {}


def shown(chunks):
    """Returns what a page would show after these chunks."""
    values = []
    for chunk in chunks:
        if chunk.kind == "restart":
            values.clear()
        else:
            values.append(chunk.value)
    return values


def until_it_waits(output):
    chunks = []
    with pytest.raises(ResultTimeout):
        chunks.extend(output)
    return chunks


def test_output_is_read_from_the_start_or_from_any_position(postroom):
    @job(keep_results=60)
    def answer() -> None:
        for value in ("a", {"b": 1}, None):
            write_output(value)

    event_id = answer.enqueue()
    chunks = list(answer.output(event_id))
    assert shown(chunks) == ["a", {"b": 1}, None]
    for index, chunk in enumerate(chunks, 1):
        assert list(answer.output(event_id, after=chunk.position)) == chunks[index:]
    answer()  # A direct call writes nowhere.


def test_async_for_reads_an_async_job(postroom):
    @job(keep_results=60)
    async def answer() -> None:
        write_output("a")

    async def read():
        return [chunk.value async for chunk in answer.output(await answer.aenqueue())]

    assert asyncio.run(read()) == ["a"]


def test_the_failure_follows_the_output_of_the_last_attempt(postroom):
    @job(keep_results=60, max_attempts=3)
    def answer() -> None:
        write_output(current_event().attempt)
        raise ValueError("no luck")

    chunks = []
    with pytest.raises(JobFailed, match="no luck"):
        chunks.extend(answer.output(answer.enqueue()))
    assert [chunk.value for chunk in chunks] == [3]


def write_and_fail(name: str) -> None:
    write_output(f"{name} begins")
    if FAILURES.get(name, 0):
        FAILURES[name] -= 1
        write_output("wrong")
        raise ValueError("no luck")
    write_output(f"{name} ends")


def write_only_to_fail(name: str) -> None:
    if FAILURES.get(name, 0):
        FAILURES[name] -= 1
        write_output("wrong")
        raise ValueError("no luck")


ACTIONS = ["write", "step", "each", "sleep", "wait", "silent step", "silent each", "caught step", "caught each"]


@pytest.mark.medium
@settings(derandomize=True, max_examples=25, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(st.tuples(st.sampled_from(ACTIONS), st.integers(0, 2)), max_size=7))
def test_a_flow_shows_each_chunk_once_to_a_reader_that_follows_it(postroom, program):
    """The reader continues from its position at each wait. Steps fail, and the flow is replayed."""
    if not hasattr(postroom, "story"):

        @flow
        def story(run: Run, actions: list[str]) -> None:
            for number, action in enumerate(actions):
                if action == "write":
                    write_output(f"text {number}")
                elif action == "step":
                    run.step(write_and_fail, str(number))
                elif action == "each":
                    run.each(write_and_fail, [str(number)])
                elif action.startswith(("silent", "caught")):
                    limited = run.options(max_attempts=1 if action.startswith("caught") else 3)
                    with suppress(StepFailed):
                        if action.endswith("step"):
                            limited.step(write_only_to_fail, str(number))
                        else:
                            limited.each(write_only_to_fail, [str(number)])
                elif action == "sleep":
                    run.sleep(1)
                else:
                    run.wait_for("go")

        postroom.story = story
    story, expected, seen = postroom.story, [], []
    FAILURES.update({str(number): failures for number, (_, failures) in enumerate(program)})
    flow_id = story.enqueue([action for action, _ in program])
    for number, (action, _) in enumerate(program):
        if action == "write":
            expected.append(f"text {number}")
        elif action in ("step", "each"):
            expected += [f"{number} begins", f"{number} ends"]
        elif action == "wait":
            seen += until_it_waits(story.output(flow_id, seen[-1].position if seen else None))
            assert shown(seen) == expected
            notify_flow(story, flow_id, "go")
    seen += story.output(flow_id, seen[-1].position if seen else None)
    assert shown(seen) == expected
    assert [chunk.value for chunk in story.output(flow_id)] == expected


def test_an_async_flow_gets_the_output_of_its_jobs_and_continues_after_a_restart(postroom):
    @job(max_attempts=5)
    async def in_own_queue(name: str) -> None:
        write_and_fail(name)

    @flow
    async def rounds(run: AsyncRun, number: int) -> None:
        try:
            await run.step(in_own_queue, f"job {number}")
            await run.step(write_and_fail, f"step {number}")
        finally:
            write_output("round")
        if number < 2:
            await run.restart(number + 1)

    FAILURES.update({"job 1": 1, "step 2": 1})
    values = shown(rounds.output(rounds.enqueue(1)))
    parts = ("job {} begins", "job {} ends", "step {} begins", "step {} ends", "round")
    assert values == [part.format(number) for number in (1, 2) for part in parts]


def stored_output(queue, event_id):
    return OutputRows(results(queue).table, queue, event_id)


def write_as_another_process(queue, event_id, part):
    """Stores a chunk as an attempt does that is killed afterwards, or that runs at the same time."""
    rows = stored_output(queue, event_id)
    if not rows.begin(part):
        rows.restart(part, "other")
    rows.add(rows.next_item(), part, "other", [b'"wrong"'])


@pytest.mark.parametrize("error", [ValueError("no luck"), Retry(after=1)])
def test_an_attempt_that_is_retried_is_void_before_the_next_one_begins(postroom, error):
    @job(keep_results=60)
    def answer() -> None:
        if FAILURES.pop("answer", 0):
            write_output("wrong")
            raise error

    FAILURES["answer"] = 1
    event_id = answer.enqueue()
    assert list(answer.output(event_id)) == []
    entries = stored_output("answer", event_id).page(0)
    assert [entry.token for entry in entries] == ["void"]  # Only the failed attempt itself deletes its batches.


def test_a_silent_attempt_voids_what_a_killed_one_has_left(postroom):
    owners = []

    @job(keep_results=60)
    def answer() -> None:
        if current_event().attempt == 1:
            write_as_another_process("answer", current_event().id, JOB)
            raise ValueError("killed")
        owners.append(stored_output("answer", current_event().id).owner(JOB))

    assert list(answer.output(answer.enqueue())) == []
    assert owners == ["void"]


def leave_a_chunk(item: int) -> None:
    if FAILURES.pop("killed", 0):
        write_as_another_process("story", "killed", OutputPart("model", item))
        raise ValueError("killed")


@pytest.mark.parametrize(("item", "max_attempts"), [(0, 2), (1, 2), (1, 1)])
def test_what_a_killed_step_has_left_is_void(postroom, item, max_attempts):
    @flow
    def story(run: Run) -> None:
        named = run.options(name="model", max_attempts=max_attempts)
        with suppress(StepFailed):
            if item:
                named.each(leave_a_chunk, [item])
            else:
                named.step(leave_a_chunk, item)

    FAILURES["killed"] = 1
    assert list(story.output(story.with_options(job_id="killed").enqueue())) == []


def test_the_attempt_with_the_result_wins_against_one_that_writes_late(postroom):
    contexts = []

    @job(keep_results=60)
    def answer() -> None:
        if current_event().attempt == 1:
            contexts.append(copy_context())
            raise ValueError("timed out")
        write_output("right")
        current_attempt().output.flush_in_background()
        write_as_another_process("answer", current_event().id, JOB)
        contexts[0].run(write_output, "wrong")

    assert shown(answer.output(answer.enqueue())) == ["right"]


def test_an_attempt_writes_nothing_once_another_has_succeeded(postroom):
    @job(keep_results=60)
    def answer() -> None:
        results("answer").set_own(current_event().id, ResultState.DONE, "", b"null")
        write_output("late")

    assert list(answer.output(answer.enqueue())) == []


def test_the_first_chunks_count_once_if_the_answer_to_their_write_is_lost(postroom, monkeypatch):
    start = OutputRows.start

    def lose_answer(rows, *arguments):
        if start(rows, *arguments):
            raise BrokerError("the connection is lost")
        return False

    @job(keep_results=60)
    def answer() -> None:
        write_output("a")
        write_output("b")

    monkeypatch.setattr(OutputRows, "start", lose_answer)
    chunks = list(answer.output(answer.enqueue()))
    assert shown(chunks) == ["a", "b"]


def test_a_call_replaces_the_output_of_an_earlier_one_with_its_id(postroom):
    @job(keep_results=60)
    def answer(words: list[str]) -> None:
        for word in words:
            write_output(word)

    for words in (["a"], [], ["b", "c"], ["d"]):
        answer.with_options(job_id="same").enqueue(words)
        postroom.drain()
        assert shown(answer.output("same")) == words


def test_a_rewind_voids_the_output_from_its_step_on(postroom):
    @flow
    def story(run: Run) -> None:
        write_output("before")
        run.options(name="first").step(write_and_fail, "first")
        if FAILURES["loud"]:
            run.options(name="second").step(write_and_fail, "second")
        write_output(f"loud: {FAILURES['loud']}")
        run.wait_for("go")

    FAILURES["loud"] = 1
    flow_id = story.enqueue()
    seen = until_it_waits(story.output(flow_id))
    FAILURES["loud"] = 0
    rewind_flow(story, flow_id, "second")
    seen += until_it_waits(story.output(flow_id, seen[-1].position))
    assert shown(seen) == ["before", "first begins", "first ends", "loud: 0"]


def test_output_of_release_0_5_is_read(postroom):
    @job(keep_results=60)
    def answer() -> None: ...

    event_id = answer.enqueue()
    postroom.drain()
    key = blake2b(b"job", digest_size=12).hexdigest()
    assert JOB.key == key
    results("answer").add(event_id, f"!|{key}", 0, 0, "", b"null")
    for item, (count, token, body) in enumerate([(1, "A", b'["wrong"]'), (0, "B", b"[]"), (1, "B", b'["a"]')], 1):
        results("answer").add(event_id, "!|", item, count, f"{key} {token}", body)
    assert shown(answer.output(event_id)) == ["a"]


def test_a_cancel_is_distinguished_from_a_failure(postroom):
    @job(keep_results=60)
    def answer() -> None: ...

    event_id = answer.enqueue()
    answer.cancel(event_id)
    with pytest.raises(JobFailed) as raised:
        list(answer.output(event_id))
    assert raised.value.outcome == "cancelled"


def test_output_beyond_the_limit_is_discarded_and_the_job_succeeds(postroom, monkeypatch, caplog):
    monkeypatch.setattr(writer, "MAX_OUTPUT_BYTES", 10)

    @job(keep_results=60)
    def answer() -> None:
        for _ in range(10):
            write_output("ab")

    assert [chunk.kind for chunk in answer.output(answer.enqueue())] == ["output", "output", "truncated"]
    assert "the rest of its output is discarded" in caplog.text


def test_output_from_a_thread_without_a_job_is_refused(postroom):
    @job(keep_results=60, max_attempts=1)
    def answer() -> None:
        with ThreadPoolExecutor() as pool:
            pool.submit(copy_context().run, write_output, "kept").result()
            pool.submit(write_output, "lost").result()

    answer.enqueue()
    with pytest.raises(LookupError, match="copy_context"):
        postroom.drain()


def test_mistakes_say_what_to_do(postroom):
    attempts = []

    @job
    def unkept() -> None:
        attempts.append(current_event().attempt)
        write_output("a")

    @job(keep_results=60)
    def kept() -> None: ...

    with pytest.raises(PostroomError, match='keep_results="1h"'):
        unkept.output(unkept.enqueue())
    with pytest.raises(DeclarationError, match='keep_results="1h"'):
        postroom.drain()
    assert attempts == [1]
    with pytest.raises(WrongPayload, match="a chunk of output is not JSON"):
        write_output(object())
    with pytest.raises(PostroomError, match="is not a position"):
        kept.output("any", after="1; DROP")


@pytest.mark.slow
def test_a_reader_follows_a_running_job_through_a_crash(anywhere, saas):
    anywhere.consumer("--all", app=SAAS)
    event_id = saas.answer.enqueue(["a", "b", "c"], crashes=True)
    output = iter(saas.answer.output(event_id))
    (first,) = islice(output, 1)
    assert first.value == "wrong"
    anywhere.open_gate()
    expected = [("restart", None), ("output", "a"), ("output", "b"), ("output", "c")]
    assert [(chunk.kind, chunk.value) for chunk in output] == expected
    assert [(chunk.kind, chunk.value) for chunk in saas.answer.output(event_id, first.position)] == expected
    assert [chunk.value for chunk in saas.answer.output(event_id)] == ["a", "b", "c"]


@pytest.mark.slow
@pytest.mark.parametrize("anywhere", ["sqlite"], indirect=True)
def test_many_readers_get_everything_and_a_wrong_id_does_not_wait_for_ever(anywhere, saas, monkeypatch):
    anywhere.consumer("--all", app=SAAS)
    event_id = saas.count.enqueue(2000)

    async def read():
        return [chunk.value async for chunk in saas.count.output(event_id)]

    async def read_together():
        return await asyncio.gather(*(read() for _ in range(10)))

    assert asyncio.run(read_together()) == [list(range(2000))] * 10
    monkeypatch.setattr(output_reader, "UNKNOWN_TIMEOUT", 0.1)
    with pytest.raises(ResultTimeout, match="has no output"):
        list(saas.count.output("unknown"))


def fall_back(answer: str) -> None:
    write_output("broken")
    restart_output()
    write_output(answer)


def test_a_job_takes_back_its_output(postroom):
    @job(keep_results=60)
    def answer() -> None:
        fall_back("first")
        fall_back("second")

    assert shown(answer.output(answer.enqueue())) == ["second"]


def test_a_step_takes_back_its_own_output_and_a_flow_all(postroom):
    @flow
    def answer(run: Run) -> None:
        write_output("title")
        run.step(fall_back, "draft")
        run.wait_for("rejected")
        fall_back("new title")
        run.step(fall_back, "step")
        run.each(fall_back, ["item"])

    flow_id = answer.enqueue()
    first = until_it_waits(answer.output(flow_id))
    assert shown(first) == ["title", "draft"]
    notify_flow(answer, flow_id, "rejected")
    assert shown([*first, *answer.output(flow_id, after=first[-1].position)]) == ["new title", "step", "item"]


def test_a_cancelled_flow_keeps_the_output_of_its_interrupted_step(postroom):
    def generate() -> None:
        write_output("partial")
        answer.cancel(flow_id, running=True)
        raise JobCancelled("interrupted")

    @flow
    def answer(run: Run) -> None:
        run.step(generate)

    flow_id = answer.enqueue()
    postroom.drain(raises=False)
    chunks = []
    with pytest.raises(JobFailed):
        chunks.extend(answer.output(flow_id))
    assert shown(chunks) == ["partial"]
