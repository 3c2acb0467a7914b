"""An assistant for several tenants, whose answers are written by jobs. Start it with ``make assistant``."""

import asyncio
import json
import logging
import os
import sys
from collections.abc import AsyncIterator, Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Annotated, Any, Literal
from uuid import uuid4

from fastapi import Depends, FastAPI, Header, HTTPException
from fastapi.responses import FileResponse, StreamingResponse
from pydantic import BaseModel, Field, SecretStr

from postroom import (
    Schedules,
    around_consume,
    around_publish,
    configure,
    cron,
    current_job,
    job,
    set_tenant,
    write_output,
)
from postroom.errors import DeclarationError, JobFailed, PostroomError

configure(
    app="app",
    # A real application has no default here, and gets its key from POSTROOM_ENCRYPTION_KEYS.
    encryption_keys="RXhhbXBsZS1rZXktLS1ub3QtZm9yLXByb2R1Y3Rpb24=",
    programs={"web": [sys.executable, "-m", "uvicorn", "app:app", "--port", os.environ.get("PORT", "8000")]},
)
app = FastAPI()
schedules = Schedules()
log = logging.getLogger("assistant")


# The tenant and the id of a request reach its jobs and their log lines.

CONTEXT = {"tenant": ContextVar("tenant", default="-"), "request": ContextVar("request", default="-")}


@around_publish
def send_context(queue: str, messages: list[Any]) -> Iterator[None]:
    for message in messages:
        message.headers.update({name: variable.get() for name, variable in CONTEXT.items()})
    yield


@around_consume
def restore_context(queue: str, jobs: tuple[Any, ...]) -> Iterator[None]:
    for name, variable in CONTEXT.items():
        variable.set(jobs[0].headers.get(name, "-"))
    yield


def add_context(record: logging.LogRecord) -> bool:
    vars(record).update({name: variable.get() for name, variable in CONTEXT.items()})
    return True


handler = logging.StreamHandler()
handler.addFilter(add_context)
handler.setFormatter(logging.Formatter("tenant=%(tenant)s request=%(request)s %(message)s"))
log.addHandler(handler)
log.setLevel(logging.INFO)
log.propagate = False


# The jobs


class Question(BaseModel):
    text: str = Field(min_length=1, max_length=500)
    api_key: SecretStr


async def mock_model(question: Question, fails: bool) -> AsyncIterator[str]:
    """Stands for a model's API, which streams tokens and sometimes hangs up."""
    key = question.api_key.get_secret_value()
    text = f"You asked: {question.text} With the key that ends in {key[-2:]}, my considered answer is forty-two."
    for number, word in enumerate(text.split()):
        if fails and number == 6:
            raise ConnectionError("the model has hung up")
        await asyncio.sleep(0.1)
        yield f"{word} "


@job(fair_by="tenant", keep_results="1d", backoff=1)
async def answer(tenant: str, question: Question) -> None:
    log.info("answering %r", question)
    fails = "flaky" in question.text and current_job().attempt == 1
    async for token in mock_model(question, fails):
        write_output(token)


@job
def send_digest(tenant: str) -> None:
    log.info("sending the digest of %s", tenant)


# The web application


async def current_tenant(tenant: Literal["acme", "globex"]) -> str:
    """A real application would take the tenant from the user's login."""
    set_tenant(tenant)
    CONTEXT["tenant"].set(tenant)
    CONTEXT["request"].set(uuid4().hex[:8])
    return tenant


Tenant = Annotated[str, Depends(current_tenant)]


class Digest(BaseModel):
    hour: int = Field(ge=0, le=23)
    timezone: str


@app.get("/")
def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@app.post("/{tenant}/questions", status_code=202)
async def ask(tenant: Tenant, question: Question) -> str:
    answer_id = uuid4().hex
    await answer.with_options(job_id=answer_id).aenqueue(tenant, question)
    return answer_id


@app.get("/{tenant}/answers/{answer_id}")
async def read_answer(
    tenant: Tenant, answer_id: str, last_event_id: Annotated[str | None, Header()] = None
) -> StreamingResponse:
    async def events() -> AsyncIterator[str]:
        try:
            # The id belongs to the tenant, so nobody reads another tenant's answer.
            async for chunk in answer.output(answer_id, after=last_event_id):
                yield f"id: {chunk.position}\nevent: {chunk.kind}\ndata: {json.dumps(chunk.value)}\n\n"
            ending = "done"
        except JobFailed as error:
            ending = "cancelled" if error.outcome == "cancelled" else "failed"
        except PostroomError:
            ending = "failed"
        yield f"event: {ending}\ndata: null\n\n"

    return StreamingResponse(events(), media_type="text/event-stream")


@app.get("/{tenant}/digest")
async def read_digest(tenant: Tenant) -> dict[str, Any] | None:
    schedule = await schedules.aget("digest")
    return schedule and {"every": schedule.every, "next": schedule.next}


@app.put("/{tenant}/digest", status_code=202)
async def set_digest(tenant: Tenant, digest: Digest) -> None:
    daily = cron(f"0 {digest.hour} * * *", timezone=digest.timezone)
    try:
        await schedules.aset("digest", send_digest, {"tenant": tenant}, every=daily)
    except DeclarationError as error:
        raise HTTPException(422, "unknown time zone") from error


@app.delete("/{tenant}/digest", status_code=202)
async def delete_digest(tenant: Tenant) -> None:
    await schedules.adelete("digest")
