"""The process of one row. It measures in the scene that its environment names, and prints its report."""

import os
import sys
from pathlib import Path

import msgspec

from benchmarks.speed.features import ROWS
from benchmarks.speed.features.trial import Trial
from testbed.scene import Scene


def main(name: str, broker: str, form: str) -> None:
    here = Scene(Path(os.environ["SCENE_FOLDER"]), os.environ["POSTROOM_BROKER"], None)
    trial = Trial(f"{name} on {broker}", here, short=form == "short")
    try:
        ROWS[name].measure(trial)
    finally:
        here.end()
    print(msgspec.json.encode((trial.result.figures, trial.result.claims, trial.result.goals)).decode())


if __name__ == "__main__":
    main(*sys.argv[1:])
