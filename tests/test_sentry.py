"""In Sentry, a job has its own name and the trace of its publisher. It has spans if the application asks for them."""

import asyncio
import json
from contextlib import contextmanager

import pytest
import sentry_sdk
from sentry_sdk.integrations import DidNotEnable
from sentry_sdk.transport import Transport

from postroom import Drop, Run, current_event, flow, job
from postroom.sentry import PostroomIntegration

pytestmark = pytest.mark.usefixtures("own_registry")


class Recorder(Transport):
    """Keeps the errors and spans that the SDK sends. Each span becomes one flat dictionary."""

    def __init__(self):
        super().__init__()
        self.errors = []
        self.reports = []
        self._spans = []

    def start(self, *integrations):
        sentry_sdk.init(transport=self, traces_sample_rate=1.0, default_integrations=False, integrations=integrations)

    @contextmanager
    def request(self):
        with sentry_sdk.isolation_scope():
            sentry_sdk.continue_trace({})
            with sentry_sdk.start_span(name="POST /orders") as span:
                yield span

    def capture_envelope(self, envelope):
        for item in envelope.items:
            content = item.payload.json
            if item.type == "event":
                self.reports.append(content)
                self.errors.append((content["transaction"], content["contexts"]["trace"]["trace_id"]))
            elif item.type == "span":
                for span in content["items"]:
                    self._spans.append(span | {name: field["value"] for name, field in span["attributes"].items()})

    def spans(self, operation):
        sentry_sdk.flush()
        return [span for span in self._spans if span.get("sentry.op") == operation]


@pytest.fixture
def sentry():
    with sentry_sdk.isolation_scope():
        yield Recorder()
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


def test_an_error_has_the_name_of_its_job_and_the_trace_of_its_request(postroom, sentry):
    sentry.start()

    @job(max_attempts=2)
    def send_bill() -> None:
        raise ValueError

    @job(max_attempts=1)
    async def check_out() -> None:
        await send_bill.aenqueue()
        raise ValueError

    with sentry.request() as first:
        send_bill.enqueue()
    with sentry.request() as second:
        asyncio.run(check_out.aenqueue())
    postroom.advance(3600, raises=False)
    expected = [("send_bill", first.trace_id), ("check_out", second.trace_id), ("send_bill", second.trace_id)]
    assert sorted(sentry.errors) == sorted(expected)
    assert sentry.spans("queue.publish") == sentry.spans("queue.process") == []


@pytest.mark.parametrize("integrations", [(), (PostroomIntegration(),)])
def test_a_query_does_not_rename_the_reports_of_its_job(postroom, sentry, integrations):
    sentry.start(*integrations)

    def query():
        with sentry_sdk.start_span(name="SELECT 1"):  # as the SDK's integrations for databases do
            pass

    @job(max_attempts=1)
    def send_bill() -> None:
        query()
        sentry_sdk.capture_message("no address")
        query()
        raise ValueError

    send_bill.enqueue()
    postroom.drain(raises=False)
    assert [name for name, _ in sentry.errors] == ["send_bill", "send_bill"]


def test_a_job_and_the_libraries_that_it_calls_keep_their_variables(postroom, sentry):
    sentry.start()

    @job(max_attempts=1)
    def parse(text: str) -> None:
        json.loads(text)

    parse.enqueue("no JSON")
    postroom.drain(raises=False)
    (report,) = sentry.reports
    frames = report["exception"]["values"][-1]["stacktrace"]["frames"]
    with_payload = [frame["function"] for frame in frames if "no JSON" in str(frame.get("vars"))]
    assert with_payload == ["parse", "loads", "decode", "raw_decode"]


def count(number: int) -> None:
    sentry_sdk.capture_message(f"step {number}")


def test_a_flow_keeps_its_trace_to_the_end(postroom, sentry):
    sentry.start()

    @flow
    def report(run: Run) -> None:
        run.each(count, [1, 2])
        run.sleep(60)
        sentry_sdk.capture_message("the end")

    with sentry.request() as request:
        report.enqueue()
    postroom.advance(3600)
    assert [trace for _, trace in sentry.errors] == [request.trace_id] * 3


def test_a_job_does_not_see_the_trace_among_its_headers(postroom, sentry):
    sentry.start()
    seen_headers = []

    @job
    def look() -> None:
        seen_headers.append(current_event().headers)

    sentry_sdk.continue_trace({"sentry-trace": f"{'a' * 32}-{'b' * 16}", "baggage": "sentry-release=" + "x" * 9000})
    look.enqueue()
    postroom.drain()
    assert seen_headers == [{}]


@pytest.mark.parametrize(("error", "is_ok"), [(None, True), (Drop("obsolete"), True), (ValueError(), False)])
def test_the_integration_sends_the_spans_of_the_page_queues(postroom, sentry, error, is_ok):
    sentry.start(PostroomIntegration())

    @job(max_attempts=1)
    def send_bill() -> None:
        if error is not None:
            raise error

    with sentry.request() as request:
        job_id = send_bill.enqueue()
    postroom.drain(raises=False)
    (publish,) = sentry.spans("queue.publish")
    (process,) = sentry.spans("queue.process")
    for span in (publish, process):
        assert span["trace_id"] == request.trace_id
        assert (span["messaging.destination.name"], span["messaging.message.id"]) == ("send_bill", job_id)
    assert process["messaging.message.retry.count"] == 0
    assert process["messaging.message.receive.latency"] > 0
    assert (process["status"] == "ok") is is_ok
    assert sentry.errors == ([] if is_ok else [("send_bill", request.trace_id)])


def test_the_time_in_the_queue_leaves_out_sleeps_and_backoffs(postroom, sentry):
    sentry.start(PostroomIntegration())

    @flow(backoff=[60])
    def remind(run: Run) -> None:
        run.sleep(3600)
        if current_event().attempt == 1:
            raise ValueError

    with sentry.request():
        remind.enqueue()
    assert postroom.advance(7200, raises=False).failed == 1
    has_latency = ["messaging.message.receive.latency" in span for span in sentry.spans("queue.process")]
    assert has_latency == [True, False, False]


def test_the_integration_refuses_an_sdk_that_would_send_no_spans(monkeypatch):
    monkeypatch.setattr(sentry_sdk, "VERSION", "2.78.0")
    with pytest.raises(DidNotEnable, match="needs version 3"):
        PostroomIntegration.setup_once()
