"""``python -m benchmarks.apps.unmetered VERB …``: as ``python -m postroom``, but consumers count nothing."""

import sys
from typing import Any

from postroom.cli.main import main
from postroom.core.consumer.recording.log import ConsumerLog
from postroom.core.consumer.recording.metrics import MetricsWriter


async def nothing(writer: Any) -> None:
    """Instead of appending."""


def count_nothing(log: Any, events: Any, seconds: Any) -> None:
    """Instead of counting."""


if __name__ == "__main__":
    for owner, name, instead in (
        (ConsumerLog, "consumed", count_nothing),
        (MetricsWriter, "run", nothing),
        (MetricsWriter, "finish", nothing),
    ):
        setattr(owner, name, instead)
    sys.exit(main())
