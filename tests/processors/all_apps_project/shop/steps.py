"""What the shop's code does in a worker. The test sees and steers it through files in the working directory."""

import time
from pathlib import Path

WORK_SECONDS = 0.1
POLL_INTERVAL = 0.05


def note(line):
    with Path("notes").open("a") as notes:
        notes.write(f"{line}\n")


def work_on(item):
    """Notes the item, and waits at the gate that its first word names. Then it takes some time, unless the test has
    seen enough."""
    note(item)
    gate = Path("gates", item.split()[0])
    while gate.exists():
        time.sleep(POLL_INTERVAL)
    if not Path("hurry").exists():
        time.sleep(WORK_SECONDS)
