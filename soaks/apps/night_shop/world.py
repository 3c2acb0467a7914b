"""The world outside the shop: a condition holds while a file of its name exists."""

import os
from pathlib import Path

BAD_RELEASE = "v2.0"


def holds(condition: str) -> bool:
    return Path(os.environ["SCENE_FOLDER"], "conditions", condition).exists()
