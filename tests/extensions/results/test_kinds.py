"""Rows with the same state are told apart."""

import pytest

from postroom.extensions.results.kinds import RowKind, classify_row
from postroom.extensions.results.results import ResultRow


@pytest.mark.parametrize(
    ("queue", "step", "state", "source", "body", "kind"),
    [
        ("orders", "", 2, "", b"null", RowKind.RESULT),
        ("orders", "", 2, "its result was not kept: it is too large", b"null", RowKind.RESULT),
        ("orders", "", 2, "@1.0", b"null", RowKind.FLOW),
        ("orders", "", 3, "cancelled", b'"why"', RowKind.RESULT),
        ("orders", "", 3, "", b"null", RowKind.FLOW),
        ("orders", "", 0, "", b"{}", RowKind.FLOW),
        ("orders", "charge", 2, "", b"1", RowKind.CHECKPOINT),
        ("orders", "!|", 0, "", b"[]", RowKind.OUTPUT),
        ("celery-results", "", 0, "3", b"", RowKind.CELERY),
        ("postroom.schedules", "", 100, "", b"{}", RowKind.SCHEDULE),
        ("audit.stream", "", 2, "orders", b"{}", RowKind.DOCUMENT),
    ],
)
def test_a_stored_row_is_classified_by_its_queue_and_columns(queue, step, state, source, body, kind):
    assert classify_row(queue, ResultRow(step, 0, state, source, body, 0.0)) is kind
