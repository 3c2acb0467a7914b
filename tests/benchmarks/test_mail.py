"""The benchmark of invitations in its short form, without Dramatiq. The long one: ``make bench CASE=mail``."""

import pytest


@pytest.mark.slow
@pytest.mark.usefixtures("own_registry")
def test_every_mail_arrives_once_in_each_way():
    from benchmarks.speed import mail  # It declares a queue.

    figures = mail.run("sqlite", short=True).figures
    ways = ("loop", "bulk", "each", "job")
    assert [figures[way]["mails"] for way in ways] == [mail.SHORT_INVITATIONS + 1] * 4
