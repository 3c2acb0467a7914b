"""Keeps the values of a job's secrets out of its errors and its log.

``job_secrets`` notes each secret that the job receives, and returns a ``Masker`` for them. Code that turns a job's
exception into text applies that before it truncates the text, because a short part of a secret would not be found.
"""

from typing import Final

MASK: Final = "**********"
"""What is shown in the place of a secret. pydantic writes the same."""
