"""``delay()`` in the transactions of Django and SQLAlchemy, on the test queues. Each needs a process of its own."""

import os

import pytest

from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage


@pytest.mark.slow
@pytest.mark.parametrize("framework", ["django", "sqlalchemy"])
def test_a_task_is_part_of_the_transaction(framework, tmp_path):
    """Runs all tests of the framework's file, and shows the failure of each."""
    options = ["-q", "-c", os.devnull, "--noconftest", "--disable-plugin-autoload", "-p", "no:cacheprovider"]
    stage = Stage(tmp_path, f"sqlite:///{tmp_path}/postroom.db")
    try:
        program = stage.start("-m", "pytest", *options, "--pyargs", f"tests.celery.transactions_{framework}")
        assert program.wait(TIMEOUT) == 0, stage.log()
    finally:
        stage.end()
