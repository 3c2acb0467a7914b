"""A Django project that uses each format which a release could store. Every source runs it unchanged."""

import os
from pathlib import Path

FOLDER = Path(os.environ["SCENE_FOLDER"])
RELEASE = int(os.environ["FORMATS_RELEASE"])
"""The project uses only what this release had. The number is 5 for release 0.5."""
HAS_TABLES = not os.environ["POSTROOM_BROKER"].startswith("amqp")
"""False on RabbitMQ, which stores no holds, changed limits, fair keys or details."""


def note(effect: str, file: str = "effects") -> None:
    with (FOLDER / file).open("a") as effects:
        effects.write(f"{effect}\n")
