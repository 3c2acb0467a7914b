"""Rows that were committed late: others with higher numbers had been handed out already.

A row has its number when it is inserted, and is seen only after the commit. So who hands out rows in the order of
their numbers remembers the snapshot too. The next one also takes the lower numbers of transactions that were running
then, and of those that have begun since.
"""


def late(rows: str, position: str, most: str = "", until: str = "pg_snapshot_xmax(pg_current_snapshot())") -> str:
    """SQL for these rows. ``rows`` begins the query: of one lane, or one stream. ``position`` has ``seq``, the last
    number that was handed out, and ``seen``, the snapshot. ``until``: the first transaction that does not count.
    ``most``: a LIMIT for the rows, late or not, of transactions that have begun since: there may be millions.

    A transaction that is still running is skipped: it may have inserted millions of rows, none of which is visible.
    One that this server has not reached yet is from a restored snapshot, and is not skipped.

    Only with ranges, and in this order, does the planner always use the index by transaction. For a single one, ``=``
    lets it believe that the index by number is as good, and then it reads the whole lane.
    """
    return f"""(
    SELECT e.* FROM (
        SELECT running FROM pg_snapshot_xip({position}.seen) running
        WHERE pg_visible_in_snapshot(running, pg_current_snapshot())
           OR running >= pg_snapshot_xmax(pg_current_snapshot()) OFFSET 0
    ) ended, LATERAL (
        {rows} AND xid > '0' AND xid >= running AND xid <= running AND seq <= {position}.seq ORDER BY xid, seq) e
    UNION ALL
    SELECT e.* FROM (
        {rows} AND xid > '0' AND xid >= pg_snapshot_xmax({position}.seen) AND xid < {until}
        ORDER BY xid, seq {most}) e
    WHERE e.seq <= {position}.seq
)"""  # noqa: S608
