"""The project in ``tests/apps/changed_arguments`` has all APIs, including Django's, so it needs its own process."""

import pytest

from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage


@pytest.mark.slow
def test_what_a_job_does_to_its_arguments_stays_inside_its_attempt(tmp_path):
    stage = Stage(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    try:
        program = stage.start("-m", "tests.apps.changed_arguments")
        assert program.wait(TIMEOUT) == 0, stage.log()
    finally:
        stage.end()
