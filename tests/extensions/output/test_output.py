"""The output of jobs and flows, as their readers get it."""

import asyncio
from itertools import islice

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from postroom import AsyncRun, Run, current_event, flow, job, notify_flow, write_output
from postroom.errors import DeclarationError, JobFailed, PostroomError, ResultTimeout, WrongPayload
from postroom.extensions import output_reader
from postroom.extensions.output import writer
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


@settings(derandomize=True, max_examples=25, deadline=None, suppress_health_check=list(HealthCheck))
@given(
    st.lists(st.tuples(st.sampled_from(["write", "step", "each", "sleep", "wait"]), st.integers(0, 2)), max_size=7)
)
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


def test_output_beyond_the_limit_is_discarded_and_the_job_succeeds(postroom, monkeypatch, caplog):
    monkeypatch.setattr(writer, "MAX_OUTPUT_BYTES", 10)

    @job(keep_results=60)
    def answer() -> None:
        for _ in range(10):
            write_output("ab")

    assert [chunk.kind for chunk in answer.output(answer.enqueue())] == ["output", "output", "truncated"]
    assert "the rest is discarded" in caplog.text


def test_mistakes_say_what_to_do(postroom):
    @job
    def unkept() -> None:
        write_output("a")

    @job(keep_results=60)
    def kept() -> None: ...

    with pytest.raises(PostroomError, match="keep_results=3600"):
        unkept.output(unkept.enqueue())
    with pytest.raises(DeclarationError, match="keep_results=3600"):
        postroom.drain()
    with pytest.raises(WrongPayload, match="a chunk of output is not JSON"):
        write_output(object())
    with pytest.raises(PostroomError, match="is no position"):
        kept.output("any", after="1; DROP")


@pytest.mark.medium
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
