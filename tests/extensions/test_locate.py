"""Each way of ending an event, crossed with each way of asking about it."""

import json
import subprocess
import sys

import pytest

from postroom import Drop, job
from testbed.scene import ROOT

JOBS = """
import os, time
from pathlib import Path
import sqlalchemy
from sqlalchemy.orm import sessionmaker
from postroom import Bury, Drop, job
from postroom.sqlalchemy import bind

url = os.environ["POSTROOM_BROKER"]
is_postgresql = url.startswith("postgres")
engine = sqlalchemy.create_engine(
    "postgresql+psycopg://" + url.partition("://")[2] if is_postgresql else "sqlite:///application.db"
)
Session = sessionmaker(engine)
bind(Session)


def work(ending):
    if ending == "raises":
        raise ValueError("no luck")
    if ending == "buries":
        raise Bury("no paper")
    if ending == "drops":
        raise Drop("not needed")
    if ending == "crashes":
        os._exit(1)
    while ending == "is interrupted":
        time.sleep(0.01)
    return 7


@job("plain-SUFFIX", max_attempts=1)
def plain(ending: str) -> int:
    return work(ending)


@job("kept-SUFFIX", max_attempts=1, keep_results=3600)
def kept(ending: str) -> int:
    return work(ending)
"""

DRIVER = """
import json, os, subprocess, sys, time
from postroom.errors import JobFailed
from jobs import Session, kept, plain
from tests import forked


def command(*words, app="jobs"):
    environment = {name: value for name, value in os.environ.items() if name != "POSTROOM_APP"}
    ended = forked.run(["-m", "postroom", *words, *(["--app", app] if app else [])], os.getcwd(), environment)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "it has not ended"
        time.sleep(0.05)


events = []
for job in (plain, kept):
    queue = job.queue.name

    def enqueue(ending, **options):
        events.append((job, ending, job.with_options(**options).enqueue(ending)))
        return events[-1][2]

    enqueue("is purged")
    command("purge_queue", queue, "--yes")
    job.cancel(enqueue("is cancelled"))
    job.cancel(enqueue("is cancelled while delayed", delay=600))
    command("cancel", queue, enqueue("is cancelled by a command"))
    command("cancel", queue, enqueue("is cancelled without the application"), app=None)
    event_id = enqueue("is cancelled in a transaction")
    with Session.begin() as session:
        job.cancel(event_id, connection=session)
    until(lambda: job.status(event_id).outcome)
    enqueue(f"is found by a search of {queue}")
    command("search", f"is found by a search of {queue}", "--cancel", "--yes")
    enqueue(f"is erased from {queue}")
    command("erase", f"is erased from {queue}", "--yes")
    enqueue("expires", expires=0.01)
    for ending in ("succeeds", "raises", "buries", "drops", "crashes"):
        enqueue(ending)

consumer = subprocess.Popen([sys.executable, "-m", "postroom", "process_queue", "--all", "--app", "jobs"])
try:
    until(lambda: all(job.status(event_id).outcome for job, _, event_id in events))
    for job in (plain, kept):
        event_id = enqueue("is interrupted")
        until(lambda: job.status(event_id).state == "running")
        assert job.cancel(event_id, running=True)
        until(lambda: job.status(event_id).outcome)
finally:
    consumer.terminate()
    consumer.wait()

from postroom.core.runtime.runtime import broker
from postroom.operate.events.words import hit_phase
from postroom.operate.events.story import event_story

answers = []
for job, ending, event_id in events:
    story = event_story(broker(), job.queue.name, event_id, 5.0)
    answer = {"ending": ending, "status": job.status(event_id).outcome, "story": story.outcome}
    answer["word"] = hit_phase(story.now)
    if job is kept:
        try:
            answer["result"] = job.result(event_id, timeout=0)
        except JobFailed:
            answer["result"] = "JobFailed"
    answers.append(answer)
answers[-1]["command"] = json.loads(command("job", job.queue.name, event_id, "--json"))["outcome"]
print(json.dumps(answers))
"""

OUTCOMES = {"succeeds": "succeeded", "raises": "failed", "buries": "failed", "crashes": "failed"}
OUTCOMES |= {"drops": "dropped", "expires": "dropped"}
WORDS = {"succeeded": "succeeded", "failed": "dead", "dropped": "dropped", "cancelled": "cancelled"}


@pytest.mark.slow
def test_every_way_of_asking_learns_every_ending(project):
    (project.folder / "jobs.py").write_text(JOBS.replace("SUFFIX", project.invites[-8:]))
    environment = project.environment | {"POSTROOM_APP": "jobs", "PYTHONPATH": str(ROOT)}
    ran = subprocess.run(
        [sys.executable, "-c", DRIVER],
        cwd=project.folder,
        env=environment,
        text=True,
        capture_output=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stderr[-3000:]
    answers = json.loads(ran.stdout)
    assert len(answers) == 30
    assert answers[-1].pop("command") == "cancelled"
    for answer in answers:
        outcome = OUTCOMES.get(answer["ending"], "cancelled")
        expected = {"ending": answer["ending"], "status": outcome, "story": outcome, "word": WORDS[outcome]}
        if "result" in answer:
            expected["result"] = 7 if outcome == "succeeded" else "JobFailed"
        assert answer == expected


@pytest.mark.usefixtures("own_registry")
@pytest.mark.parametrize("keep_results", [None, 3600])
def test_a_dropped_job_has_not_succeeded(postroom, keep_results):
    @job(keep_results=keep_results)
    def remind() -> None:
        raise Drop("not needed")

    event_id = remind.enqueue()
    postroom.drain()
    assert remind.status(event_id).outcome == "dropped"
