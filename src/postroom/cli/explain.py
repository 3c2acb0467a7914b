"""``postroom help STATE``: prints the explanation of a check's state from ``troubleshooting.md``."""

import re
from pathlib import Path

from postroom.base.policy.checks import CheckState

STATES = [state.value for state in CheckState] + ["no-metrics"]


def paragraph(state: str) -> str:
    """Returns the section about one of ``STATES``, without links and bold marks."""
    page = Path(__file__).with_name("troubleshooting.md").read_text("utf-8")
    section = re.search(rf"^### {state}\n\n(.*?)\n*(?=^#)", page, re.MULTILINE | re.DOTALL)
    assert section is not None
    return re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", section[1]).replace("**", "")
