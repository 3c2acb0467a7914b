"""A queue's page shows its busiest keys, and why each waits."""

import re

import httpx
import pytest

from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT
from tests.core.consumer.conftest import stage

__all__ = ["stage"]

APP = """
import time
from postroom import job

@job(limit=1, limit_by="tenant")
def export(tenant: str) -> None:
    time.sleep(600)
"""


@pytest.mark.slow
def test_the_busiest_keys_are_listed_with_their_reason(stage):
    (stage.folder / "tenants.py").write_text(APP)
    path = {"PYTHONPATH": str(stage.folder)}
    enqueue = "from tenants import export; export.enqueue_many([('<acme>',)] * 30 + [('glo\\x1bbex',)] * 3)"
    assert stage.start("-c", enqueue, **path).wait(TIMEOUT) == 0
    stage.start("-m", "postroom", "worker", "--app", "tenants", **path)
    port = str(free_ports(1)[0])
    server = stage.start("-m", "postroom", "dashboard", "--app", "tenants", "--listen", port, **path)
    stage.until(lambda: "http://" in stage.log(server))
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", follow_redirects=True, timeout=TIMEOUT) as client:
        client.get(re.search(r"http://\S+", stage.log(server))[0])

        def rows():
            card = client.get("/queue/export/").text.partition("Busiest keys")[2].partition("</table>")[0]
            return [re.sub(r"<[^>]*>", " ", row).split()[:4] for row in card.split("<tr>")[2:]]

        stage.until(lambda: [row[:3] for row in rows()] == [["&lt;acme&gt;", "29", "1"], ["glo\\x1bbex", "2", "1"]])
        assert (
            "limit"
            in client.get("/queue/export/").text.partition("Next job is waiting for")[2].partition("</table>")[0]
        )
