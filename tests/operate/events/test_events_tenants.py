"""Real workers report and record a job's tenant, on every broker."""

import json

from postroom.base.wire import headers as h
from postroom.core.history.store import store_of
from testbed.waiting import TIMEOUT

APP = "tests.apps.shapes"


def test_running_and_finished_jobs_show_their_tenant(stage):
    def printed(*words):
        process = stage.fork("-m", "postroom", *words, "--app", APP)
        assert process.wait(TIMEOUT) == 0, stage.log(process)
        return stage.log(process)

    def rows(*words):
        return [json.loads(line) for line in printed(*words, "--json").splitlines() if line.startswith("{")]

    headers = {h.TENANT: "acme", h.TENANT_SCHEMA: "north"}
    (finished,) = stage.publish("plain", {"n": 1}, headers=headers)
    (running,) = stage.publish("threads", {"do": "report"}, headers=headers)
    stage.command = "process_queue"
    stage.consumer("--queue", "plain", "--queue", "threads", app=APP)
    stage.until(lambda: store_of(stage.broker).find(id=finished) and rows("running", "threads"))
    assert [row["tenant"] for row in rows("running", "threads")] == ["acme/north"]
    assert "acme/north" in printed("running", "threads")
    for queue, job_id in (("plain", finished), ("threads", running)):
        for command in (["job", queue, job_id], ["search", "north", "--queue", queue]):
            assert [(row["id"], row["tenant"]) for row in rows(*command)] == [(job_id, "acme/north")]
