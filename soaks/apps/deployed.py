"""An application that needs every program of a deployment."""

import os
import sqlite3
from pathlib import Path

from postroom import Bury, Queue, Tick, assign_queue, configure


def connect() -> sqlite3.Connection:
    return sqlite3.connect(Path(os.environ["SCENE_FOLDER"], "shop.db"))


configure(outbox=f"{__name__}:connect", live_secret="a secret for this soak only " * 2)


@assign_queue(Queue("mails", str, backoff=3600))
def send(outcome: str) -> None:
    if outcome == "fail":
        raise ValueError("the mail server says no")
    if outcome == "bury":
        raise Bury("there is no such address")


@assign_queue("cleaning", every="1h")
def clean(tick: Tick) -> None:
    pass


@assign_queue("Video_Clips", dedicated=True, timeout=600)
def convert(video: int) -> None:
    pass
