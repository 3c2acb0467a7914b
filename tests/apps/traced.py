"""Two queues, of which the first publishes to the second. Each process writes its spans to a file."""

import os
from pathlib import Path

from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor

from postroom import Queue, aqueue_json_publish, assign_queue, current_event

spans = (Path(os.environ["STAGE_FOLDER"]) / "spans").open("a", buffering=1)
exporter = ConsoleSpanExporter(out=spans, formatter=lambda span: span.to_json(indent=None) + "\n")
provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(exporter))
trace.set_tracer_provider(provider)

first = Queue("first", int)
second = Queue("second", int, backoff=0.01)


@assign_queue(first)
async def pass_on(number: int) -> None:
    token = context.attach(baggage.set_baggage("tenant", "acme"))
    await aqueue_json_publish(second, number)
    context.detach(token)


@assign_queue(second)
def fail_once(number: int) -> None:
    trace.get_current_span().set_attribute("tenant", str(baggage.get_baggage("tenant")))
    if current_event().attempt == 1:
        raise ValueError(number)
