"""An application that uses only public names of every release. Event 0 becomes a dead letter."""

import os
import sys
from pathlib import Path

from postroom import Bury, assign_queue, queue_json_publish


@assign_queue("upgraded")
def record(number: int) -> None:
    if number == 0:
        raise Bury("it is meant to cause an alert")
    with Path(os.environ["SCENE_FOLDER"], "effects").open("a") as effects:
        effects.write(f"{number}\n")


if __name__ == "__main__":
    for number in range(int(sys.argv[1]), int(sys.argv[2])):
        queue_json_publish("upgraded", number)
