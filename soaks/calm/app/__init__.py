"""The application of a round. It declares one job, with the API and the options that the round's plan names.

Each round runs a copy named ``shop``, which imports nothing from the soaks or the testbed.
"""

import json
import time
from pathlib import Path
from types import SimpleNamespace

FOLDER = Path(__file__).parents[1]
PLAN = json.loads((FOLDER / "plan.json").read_text(), object_hook=lambda fields: SimpleNamespace(**fields))
OPTIONS = vars(PLAN.options)


def begin(number: int, seconds: float = 0.0) -> None:
    _record(number, "starts")
    time.sleep(seconds)


def finish(number: int, seconds: float = 0.0) -> None:
    time.sleep(seconds)
    _record(number, "ends")


def _record(number: int, name: str) -> None:
    with (FOLDER / name).open("a") as file:
        file.write(f"{number} {time.time()}\n")
