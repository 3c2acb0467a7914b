"""The end of what a job or a flow has passed to ``write_output``, as text."""

from typing import Final

import msgspec
from msgspec import Struct

from postroom.base.wire.encryption import masked_json
from postroom.brokers.base import Broker
from postroom.extend import find_assignment
from postroom.extensions.output.writer import TRUNCATED
from postroom.extensions.results.outcomes import stores_outcomes
from postroom.extensions.results.output_rows import OutputRows
from postroom.extensions.results.results import find_results

MAX_LENGTH: Final = 20_000
"""About how many characters are shown."""


class OutputTail(Struct, frozen=True):
    """The latest output of an event.

    Attributes:
        texts: The text of each batch, by its number.
        is_partial: Whether earlier output is left out.
        next_item: The number that the next batch or restart will get.
    """

    texts: dict[int, str] = {}
    is_partial: bool = False
    next_item: int = 1

    @property
    def text(self) -> str:
        return "".join(self.texts.values())


def read_output(broker: Broker, queue: str, event_id: str, known: OutputTail) -> OutputTail:
    """Returns the end of an event's output, which is ``known`` if nothing was written since. Raises BrokerError."""
    if find_assignment(queue) is not None and not stores_outcomes(queue):
        return known
    results = find_results(broker, queue)
    if results is None:
        return known
    rows = OutputRows(results.table, queue, event_id)
    next_item = rows.next_item()
    if next_item == known.next_item:
        return known
    batches, is_partial = rows.latest_batches(MAX_LENGTH)
    texts = {}
    for batch in batches:
        chunks = msgspec.json.decode(masked_json(batch.body), type=list[msgspec.Raw])
        text = "".join(_format_chunk(bytes(chunk)) for chunk in chunks)
        is_partial = is_partial or len(text) > MAX_LENGTH
        texts[batch.item] = text[-MAX_LENGTH:]
    return OutputTail(texts, is_partial, next_item)


def _format_chunk(chunk: bytes) -> str:
    """Returns a string as it is, because it may be part of a word, and any other value as a line of JSON."""
    if chunk == TRUNCATED:
        return "\n[further output was discarded]\n"
    if chunk.startswith(b'"'):
        return msgspec.json.decode(chunk, type=str)
    return chunk.decode(errors="replace") + "\n"
