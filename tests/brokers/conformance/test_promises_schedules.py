"""What schedules need from a broker's streams."""

import asyncio

import pytest

from postroom.core.consumer.schedules.shared_log import SharedLog
from testbed.descriptors import open_files
from tests.brokers.conformance.site import new_queue


@pytest.mark.slow
def test_shared_logs_agree_on_the_order_and_keep_no_connection_each(broker):
    name = f"{new_queue()}.stream"

    async def append_with_many():
        logs = [SharedLog(broker, name, int) for _ in range(12)]
        await logs[0].open()
        await logs[0].append(-1)
        before = len(open_files())
        seen = [await log.open() for log in logs]
        for number, log in enumerate(logs):
            _, records = await log.append(number)
            seen[number] += records
        for number, log in enumerate(logs):
            seen[number] += await log.read()
            assert [value for _, value in seen[number]] == list(range(-1, len(logs)))
        assert len(open_files()) - before < len(logs) / 2

    asyncio.run(append_with_many())
