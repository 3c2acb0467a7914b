"""The rows of an event's output in the table ``results``. They expire, move and are erased with its result.

The output is a log of entries. A *part* is what one job, one step or the function of a flow writes, and a *token*
names the attempt that has written an entry. Only the batches with the token of their part's latest restart count.
A flow's function has no restarts, and its token is the key of the operation that the batch follows.
An entry is only inserted after the one before it, so a reader that follows the numbers misses nothing.

In a row, ``source`` is the part's key and the token, ``body`` is a JSON array of chunks, and ``state`` counts them.
A restart has none. Each part also has a row outside the log, with its name, which release 0.5 has left out.
"""

import time
from collections.abc import Collection, Sequence
from hashlib import blake2b
from typing import Any, Final
lazy import asyncio

import msgspec
from msgspec import Struct

from postroom.base.databases.results_thread import ResultsThread
from postroom.extend import ResultsTable

from .argument_hashes import ARGUMENTS
from .results import COLUMNS, DEFAULT_RETENTION, OF_EVENT, OUTPUT, READ, WRITE, Results

PAGE_SIZE: Final = 100
MAX_LATEST: Final = 1000
"""How many entries ``latest_batches`` reads at most."""
_KEY_LENGTH: Final = 24
"""The number of hexadecimal digits in the key of a part."""

_NO_ATTEMPT: Final = "void"
"""The token of a restart after which no attempt's batches count."""

_OF_EVENT: Final = f"FROM results WHERE queue = %s AND event = %s AND step = '{OUTPUT}'"
_OF_PART: Final = f"{_OF_EVENT} AND substr(source, 1, {_KEY_LENGTH}) = %s"
_LAST_ITEM: Final = f"SELECT item {_OF_EVENT} ORDER BY item DESC LIMIT 1"
_PAGE: Final = f"SELECT item, source, state, body {_OF_EVENT} AND item >= %s ORDER BY item LIMIT {PAGE_SIZE}"
_LATEST_SIZES: Final = f"SELECT item, length(body) {_OF_EVENT} ORDER BY item DESC LIMIT {MAX_LATEST + 1}"
_RANGE: Final = f"SELECT item, source, state, body {_OF_EVENT} AND item BETWEEN %s AND %s ORDER BY item"
_RESTARTS: Final = f"SELECT item, source, state, body {_OF_EVENT} AND state = 0 ORDER BY item"
_LATEST_RESTART: Final = f"SELECT item, source, state, body {_OF_PART} AND state = 0 ORDER BY item DESC LIMIT 1"
_EMPTY_BATCHES: Final = f"""
UPDATE results SET body = %s
WHERE queue = %s AND event = %s AND step = '{OUTPUT}' AND substr(source, 1, {_KEY_LENGTH}) = %s
AND item <= %s AND body <> %s
"""  # noqa: S608
_EMPTY_BATCH: Final = f"""
UPDATE results SET body = %s WHERE queue = %s AND event = %s AND step = '{OUTPUT}' AND item = %s
"""  # noqa: S608
_START: Final = f"""
INSERT INTO results (queue, event, expires, {COLUMNS}) SELECT %s, %s, %s, new_rows.*, %s FROM (
    VALUES ('{ARGUMENTS}', 0, 0, %s, %s), (%s, 0, 0, '', %s), ('{OUTPUT}', 1, %s, %s, %s)
) AS new_rows
WHERE NOT EXISTS (SELECT 1 FROM results WHERE {OF_EVENT}) ON CONFLICT DO NOTHING
"""  # noqa: S608
_START_ROWS: Final = 3
_PARTS: Final = f"""
SELECT body FROM results WHERE queue = %s AND event = %s AND item = 0 AND substr(step, 1, {len(OUTPUT)}) = '{OUTPUT}'
"""  # noqa: S608


class OutputPart(Struct, frozen=True):
    """Identifies who has written some output. A job leaves all attributes at their defaults.

    Attributes:
        step: The name of a flow's step.
        item: The number of an item, if that step is parallel.
        turn: The turn of the flow, if its function itself has written the output.
    """

    step: str = ""
    item: int = 0
    turn: int | None = None

    @property
    def key(self) -> str:
        """Names the part in the log. The formula must never change."""
        if self.turn is not None:
            name = f"turn {self.turn}"
        elif self.item:
            name = f"item {self.item} {self.step}"
        elif self.step:
            name = f"step {self.step}"
        else:
            name = "job"
        return blake2b(name.encode(), digest_size=_KEY_LENGTH // 2).hexdigest()


JOB: Final = OutputPart()


class Batch(Struct, frozen=True):
    """Chunks of one attempt, as a JSON array. ``part`` is the key of their part."""

    item: int
    part: str
    token: str
    body: bytes


class Restart(Struct, frozen=True):
    """Voids the batches of a part, earlier and later ones, that have another token."""

    item: int
    part: str
    token: str


Entry = Batch | Restart


class OutputRows:
    """Reads and writes the output of one event. Raises what its table raises."""

    def __init__(self, table: ResultsTable, queue: str, event_id: str) -> None:
        self.results = Results(table, queue)
        self._table = table
        self._key = queue, event_id
        self._event_id = event_id

    # Reading

    def page(self, first: int) -> list[Entry]:
        """Returns the next entries, from the item ``first`` on."""
        return _decode_entries(self._table(_PAGE, (*self._key, first), READ))

    async def page_async(self, first: int) -> list[Entry]:
        if isinstance(self._table, ResultsThread):
            return _decode_entries(await self._table.call_async(_PAGE, (*self._key, first), changes=READ))
        return await asyncio.to_thread(self.page, first)

    def latest_batches(self, size: int) -> tuple[list[Batch], bool]:
        """Returns the batches that count among the last ``size`` bytes, and whether there are earlier entries."""
        sizes = self._table(_LATEST_SIZES, self._key, READ)
        items = []
        for item, length in sizes[:MAX_LATEST]:
            items.append(item)
            size -= length
            if size <= 0:
                break
        if not items:
            return [], False
        entries = _decode_entries(self._table(_RANGE, (*self._key, items[-1], items[0]), READ))
        tokens = {restart.part: restart.token for restart in self.restarts()}
        valid_entries = (entry for entry in entries if tokens.get(entry.part, entry.token) == entry.token)
        return [entry for entry in valid_entries if isinstance(entry, Batch)], len(items) < len(sizes)

    def restarts(self) -> list[Entry]:
        return _decode_entries(self._table(_RESTARTS, self._key, READ))

    def parts(self) -> list[OutputPart]:
        """Returns the parts that have written, except those that release 0.5 has begun and a flow's function."""
        rows = self._table(_PARTS, self._key, READ)
        parts = [msgspec.json.decode(bytes(body), type=OutputPart | None) for (body,) in rows]
        return [part for part in parts if part is not None]

    def owner(self, part: OutputPart) -> str | None:
        """Returns the token of the part's latest restart, or None if it has had none."""
        restarts = _decode_entries(self._table(_LATEST_RESTART, (*self._key, part.key), READ))
        if not restarts:
            return None
        return restarts[0].token

    def count(self, part: OutputPart) -> int:
        """Returns the number of a part's chunks."""
        ((count,),) = self._table(f"SELECT SUM(state) {_OF_PART}", (*self._key, part.key), READ)
        return int(count or 0)

    def next_item(self) -> int:
        """Returns the number for the next entry. The first one is 1."""
        rows = self._table(_LAST_ITEM, self._key, READ)
        if not rows:
            return 1
        ((last_item,),) = rows
        return int(last_item) + 1

    # Writing

    def start(self, hashes: str, token: str, chunks: Sequence[bytes]) -> bool:
        """Stores the hashes of a job's arguments, begins its part and inserts its first batch. Returns False if the
        job has rows already. Only a broker's own table takes this, because MySQL would lock other jobs' rows."""
        now = time.time()
        arguments = hashes, b"null"
        part = OUTPUT + JOB.key, msgspec.json.encode(JOB)
        batch = len(chunks), f"{JOB.key} {token}", _encode_batch(chunks)
        values = *self._key, now + DEFAULT_RETENTION, now, *arguments, *part, *batch, *self._key
        return bool(self._table(_START, values, WRITE) == _START_ROWS)

    def begin(self, part: OutputPart) -> bool:
        """Notes that a part has output. Returns False if another attempt has noted that."""
        body = msgspec.json.encode(part)
        return self.results.add(
            self._event_id, OUTPUT + part.key, item=0, state=0, source="", body=body, retention=DEFAULT_RETENTION
        )

    def add(self, item: int, part: OutputPart, token: str, chunks: Sequence[bytes]) -> bool:
        """Inserts a batch. Returns False if another entry has its number. It is idempotent."""
        row_key = self._event_id, OUTPUT, item
        source = f"{part.key} {token}"
        body = _encode_batch(chunks)
        if self.results.add(*row_key, len(chunks), source, body, DEFAULT_RETENTION):
            return True
        stored_row = self.results.one(*row_key)
        return stored_row is not None and (stored_row.source, stored_row.body) == (source, body)

    def restart(self, part: OutputPart, token: str = _NO_ATTEMPT) -> None:
        """Appends a restart, after which only the part's batches with this token count."""
        item = self.next_item()
        while not self.add(item, part, token, []):
            item = max(item + 1, self.next_item())

    def void(self, part: OutputPart) -> None:
        """Voids all that a part has written. For a part without output, that is one read."""
        has_written = self.results.one(self._event_id, OUTPUT + part.key) is not None
        if has_written and self.owner(part) != _NO_ATTEMPT:
            self.restart(part)

    def withdraw(self, part: OutputPart, token: str) -> None:
        """Voids and deletes the batches of one attempt. It leaves those of an attempt that has taken over."""
        if self.owner(part) in (None, token):
            self.restart(part)
        self._delete_batches(part, "source = %s", f"{part.key} {token}")

    def forget_others(self, part: OutputPart, token: str) -> None:
        """Deletes the part's batches that have another token."""
        self._delete_batches(part, "source <> %s", f"{part.key} {token}")

    def empty(self, item: int) -> None:
        """Deletes the chunks of a batch. The entry stays, so that the log has no gap."""
        self._table(_EMPTY_BATCH, (b"[]", *self._key, item), WRITE)

    def rewind(self, turn: int, steps: Sequence[str]) -> None:
        """Voids the output of these steps, and what the flow's function has written after any of them."""
        if self.next_item() == 1:
            return
        self._void_steps(steps)
        # A flow has no part JOB. The first restart lets the last batch be deleted, and the second tells the readers.
        self.restart(JOB)
        function = OutputPart(turn=turn)
        sources = {f"{function.key} {OutputPart(step).key}" for step in steps}
        for (source,) in self._table(f"SELECT DISTINCT source {_OF_PART}", (*self._key, function.key), READ):
            if source in sources:
                self._delete_batches(function, "source = %s", source)
        self.restart(JOB)

    def clear(self) -> None:
        """Voids and deletes all output, so that another flow can use the id. The numbers of the log continue."""
        if self.next_item() == 1:
            return
        for part in self.parts():
            self.void(part)
        self.restart(JOB)  # As in ``rewind``, there are two restarts.
        self._table(f"DELETE {_OF_EVENT} AND state > 0 AND item < %s", (*self._key, self.next_item()), WRITE)
        self.restart(JOB)

    def take_back(self, function: OutputPart, count: int, steps: frozenset[str]) -> None:
        """Voids the output of these steps, and the first ``count`` chunks of the flow's function. Their batches are
        emptied but keep their counts, so that no replay writes them again. It is idempotent."""
        self._void_steps(steps)
        key = *self._key, function.key
        last_item = 0
        for item, chunk_count in self._table(f"SELECT item, state {_OF_PART} ORDER BY item", key, READ):
            count -= chunk_count
            if count >= 0:
                last_item = item
        if last_item and self._table(_EMPTY_BATCHES, (b"[]", *key, last_item, b"[]"), WRITE):
            self.restart(JOB)  # This tells the readers.

    def _void_steps(self, steps: Collection[str]) -> None:
        for part in self.parts():
            if part.step in steps:
                self.void(part)

    def _delete_batches(self, part: OutputPart, condition: str, value: object) -> None:
        """Deletes the part's batches that meet a condition. The log's last entry stays, because a reader would miss
        an entry that got its number again."""
        statement = f"DELETE {_OF_PART} AND state > 0 AND item < %s AND {condition}"
        self._table(statement, (*self._key, part.key, self.next_item() - 1, value), WRITE)


def _encode_batch(chunks: Sequence[bytes]) -> bytes:
    return b"[%b]" % b",".join(chunks)


def _decode_entries(rows: Any) -> list[Entry]:
    entries: list[Entry] = []
    for item, source, count, body in rows:
        part, _, token = str(source).partition(" ")
        if count:
            entries.append(Batch(int(item), part, token, bytes(body)))
        else:
            entries.append(Restart(int(item), part, token))
    return entries
