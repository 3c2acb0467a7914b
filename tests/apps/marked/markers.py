"""The markers. They are generated, because a traceback shows source lines."""

import random
import string

SEED = 7
PART_LENGTH = 12

ENCRYPTED = ("secret", "text", "bytes", "generic", "model", "record", "item", "result", "argument", "notification")
"""The kinds of secrets that Postroom encrypts, by their type or by how a job receives them."""
OTHERS = ("broker", "setting", "mail")


def parts_of(kind: str) -> list[str]:
    """Returns the beginning and the end of a marker. No encoding changes them, and a truncation leaves one."""
    generator = random.Random(f"{SEED} {kind}")
    return ["".join(generator.choices(string.ascii_letters + string.digits, k=PART_LENGTH)) for _ in range(2)]


def marker(kind: str) -> str:
    return ("/+ ä'\\%&" if kind in ENCRYPTED else "-").join(parts_of(kind))
