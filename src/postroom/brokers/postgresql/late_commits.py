"""Finds rows that were committed late, after rows with higher numbers had been handed out.

A row gets its number when it is inserted, but is visible only after the commit. So a reader that hands out rows by
number also stores its snapshot. The next read then includes the lower numbers of transactions that were running in
that snapshot, or have begun since."""


def late_rows(
    rows: str,
    position: str,
    most: str = "",
    until: str = "pg_snapshot_xmax(pg_current_snapshot())",
    order: str = "xid, seq",
) -> str:
    """Returns SQL that selects the late rows.

    ``rows`` begins the query, for one lane or one stream. ``position`` has ``seq``, the last number that was handed
    out, and ``seen``, the snapshot. ``until`` is the first transaction to ignore. ``most`` is a LIMIT for the rows,
    late or not, of transactions that have begun since, as there may be millions. ``order`` is that of the index.

    A transaction that is still running is skipped: it may have inserted millions of rows, none of which is visible.
    One that this server has not reached yet is from a restored snapshot, and is not skipped.

    The planner reliably uses the index by transaction only with ranges, and in this order. With ``=`` it may prefer
    the index by number, and then reads the whole lane."""
    return f"""(
    SELECT e.* FROM (
        SELECT running FROM pg_snapshot_xip({position}.seen) running
        WHERE pg_visible_in_snapshot(running, pg_current_snapshot())
           OR running >= pg_snapshot_xmax(pg_current_snapshot()) OFFSET 0
    ) ended, LATERAL (
        {rows} AND xid > '0' AND xid >= running AND xid <= running AND seq <= {position}.seq ORDER BY {order}) e
    UNION ALL
    SELECT e.* FROM (
        {rows} AND xid > '0' AND xid >= pg_snapshot_xmax({position}.seen) AND xid < {until}
        ORDER BY {order} {most}) e
    WHERE e.seq <= {position}.seq
)"""  # noqa: S608
