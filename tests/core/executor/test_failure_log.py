"""Postroom's records reach a log that ``dictConfig`` has set up, unless the application silences them."""

import pytest

from testbed.waiting import TIMEOUT

pytestmark = pytest.mark.medium

APP = """
import logging.config
from postroom import job
from tests.apps.acts import folder

def configure(**options):
    handlers = dict(file={{"class": "logging.FileHandler", "filename": folder() / "application.log"}})
    logging.config.dictConfig(dict(version=1, handlers=handlers, root=dict(handlers=["file"]), **options))

{at_import}

@job("charge", max_attempts=1)
def charge() -> None:
    {in_job}
    logging.getLogger("shop").warning("charging")
    raise ValueError("the card is refused")
"""


def fail_a_job(stage, *flags, at_import="", in_job=""):
    """Returns the application's log."""
    (stage.folder / "logging_app.py").write_text(APP.format(at_import=at_import, in_job=in_job))
    stage.publish("charge", {})
    command = ("-m", "postroom", "worker", "--app", "logging_app", "--until-empty", *flags)
    worker = stage.fork(*command, PYTHONPATH=f"{stage.folder}:src:.")
    assert worker.wait(TIMEOUT) == 0, stage.log()
    return (stage.folder / "application.log").read_text()


@pytest.mark.parametrize("moment", ["at_import", "in_job"])
def test_a_failure_is_logged_although_existing_loggers_are_disabled(stage, moment):
    assert "the card is refused" in fail_a_job(stage, **{moment: "configure()"})


def test_a_worker_in_the_applications_process_keeps_its_own_log(stage):
    fail_a_job(stage, "--in-process", at_import="configure()")
    assert "is a dead letter" in stage.log()


@pytest.mark.parametrize(
    "configuration",
    [
        "configure(loggers={'postroom': {'level': 'CRITICAL'}})",
        "configure(disable_existing_loggers=False); logging.getLogger('postroom').disabled = True",
    ],
)
def test_the_application_can_keep_failures_out_of_its_log(stage, configuration):
    assert fail_a_job(stage, at_import=configuration) == "charging\n"
    assert "is a dead letter" in stage.log()
