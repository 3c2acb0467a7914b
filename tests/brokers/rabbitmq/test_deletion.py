"""Tests what remains in RabbitMQ after a queue is deleted."""

import re

import pytest

from testbed.waiting import TIMEOUT
from tests.project import Project, eventually

pytestmark = [pytest.mark.rabbitmq, pytest.mark.slow]

JOBS = """
from pathlib import Path
from postroom import job

@job(order_by="customer")
def obsolete_bill(customer: int) -> None:
    Path("billed").touch()

@job(every=1)
def obsolete_report() -> None:
    Path("reported").touch()
"""


def test_no_queue_or_exchange_is_left(rabbit_node, tmp_path):
    def leftovers():
        names = rabbit_node.control("list_queues", "name") + rabbit_node.control("list_exchanges", "name")
        return re.findall(r"\S*obsolete\S*", names)

    project = Project(tmp_path, rabbit_node.url)
    jobs = tmp_path / "shop" / "jobs.py"
    jobs.write_text(JOBS)
    project.ok("declare", "obsolete_bill", "obsolete_report")
    project.ok("publish", "obsolete_bill", '{"customer": 1}')
    worker = project.start("worker")
    try:
        eventually(lambda: (tmp_path / "billed").exists() and (tmp_path / "reported").exists(), worker)
    finally:
        worker.terminate()
        worker.communicate(timeout=TIMEOUT)
    project.ok("pause", "obsolete_bill")
    jobs.unlink()
    assert leftovers()
    for queue in ("obsolete_bill", "obsolete_report"):
        project.ok("purge_queue", queue, "--remove", "--yes")
    assert leftovers() == []
