"""``manage.py`` rejects an option of another task queue, and names Postroom's equivalent."""

from pathlib import Path

import pytest

from tests.django.sites import Site

USAGE_ERROR = 2  # the exit status of argparse


@pytest.mark.medium
@pytest.mark.parametrize("command", ["process_queue --all", "postroom process_queue", "postroom worker"])
def test_burst_is_rejected_in_favour_of_until_empty(tmp_path: Path, command: str) -> None:
    result = Site(tmp_path).python("manage.py", *command.split(), "--burst")
    assert result.returncode == USAGE_ERROR
    assert "write --until-empty" in result.stderr
