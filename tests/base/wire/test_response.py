"""An endpoint of FastAPI or Flask can return an ``JobStatus``."""

import flask
import pydantic
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from postroom import JobStatus, Progress

STATUS = JobStatus("running", progress=Progress(1.0, 4.0, "page 1"))
AS_JSON = {
    "state": "running",
    "attempt": 1,
    "error": "",
    "due": None,
    "progress": {"done": 1, "total": 4, "text": "page 1", "failed": 0},
    "result": None,
    "outcome": None,
    "phase": "running",
    "blocked_by": None,
    "blocked_for": None,
}


class Export(pydantic.BaseModel):
    status: JobStatus


@pytest.mark.filterwarnings("error::UserWarning")
def test_fastapi_serialises_a_status_and_lists_it_in_openapi():
    app = FastAPI()

    @app.get("/plain")
    def plain():
        return STATUS

    @app.get("/annotated")
    def annotated() -> JobStatus:
        return STATUS

    @app.get("/nested")
    def nested() -> Export:
        return Export(status=STATUS)

    client = TestClient(app)
    assert client.get("/plain").json() == client.get("/annotated").json() == AS_JSON
    assert client.get("/nested").json() == {"status": AS_JSON}
    assert Export.model_validate({"status": AS_JSON}).status == STATUS
    assert '"running"' in client.get("/openapi.json").text


def test_flask_serialises_a_status_as_a_dict():
    app = flask.Flask(__name__)
    app.get("/")(lambda: dict(STATUS))
    assert app.test_client().get("/").json == AS_JSON
