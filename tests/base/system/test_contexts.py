"""Nothing changes if threads inherit their starter's context, as they do on free-threaded Python."""

import ast
import os
import subprocess
import sys
from pathlib import Path

import pytest

import postroom

JOBS = """
import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from postroom import current_job, job

tenant = ContextVar("tenant", default=None)
own_pool = ThreadPoolExecutor(1)

def job_id():
    try:
        return current_job().id
    except LookupError:
        return None

def look_and_set():
    found = tenant.get(), job_id()
    tenant.set("left behind")
    return found

@job(concurrency=1, processes=1)
async def export(name: str) -> None:
    tenant.set(name)
    loop = asyncio.get_running_loop()
    print(
        name,
        await loop.run_in_executor(None, look_and_set),
        await asyncio.to_thread(look_and_set),
        await loop.run_in_executor(own_pool, job_id),
        await loop.run_in_executor(own_pool, copy_context().run, job_id),
        flush=True,
    )
"""

TRANSACTIONS = """
import threading
from contextvars import copy_context
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker
from postroom import job
from postroom.sqlalchemy import bind

Session = sessionmaker(create_engine("sqlite:///shop.db"))
bind(Session)

@job
def note(text: str) -> None:
    print("ran:", text, flush=True)

def on_thread(function, *arguments):
    thread = threading.Thread(target=function, args=arguments)
    thread.start()
    thread.join()

def in_own_transaction():
    with Session() as session, session.begin():
        note.enqueue("own transaction")
        session.rollback()

def main():
    with Session() as session, session.begin():
        on_thread(note.enqueue, "plain thread")
        on_thread(in_own_transaction)
        on_thread(copy_context().run, note.enqueue, "copied context")
        session.rollback()
"""

FLASK = """
import threading
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import text
from postroom import job
from postroom.flask import init_app

app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite:///shop.db"
db = SQLAlchemy(app)
init_app(app)

@job
def note(text: str) -> None:
    print("ran:", text, flush=True)

@app.get("/")
def view():
    db.session.execute(text("SELECT 1"))
    note.enqueue("view")
    thread = threading.Thread(target=note.enqueue, args=["plain thread"])
    thread.start()
    thread.join()
    db.session.rollback()
    return ""

def main():
    assert app.test_client().get("/").status_code == 200
"""


def run_worker_after(code: str, folder: Path, inherits: str) -> list[str]:
    """Runs the code and then a worker, and returns the lines that the jobs have printed."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("POSTROOM_", "DJANGO_"))}
    environment |= {"POSTROOM_BROKER": "sqlite:///queues.db", "PYTHON_THREAD_INHERIT_CONTEXT": inherits}
    for words in (["-c", code], ["-m", "postroom", "worker", "--app", "jobs", "--until-empty"]):
        done = subprocess.run(
            [sys.executable, *words], cwd=folder, env=environment, text=True, capture_output=True, check=False
        )
        assert done.returncode == 0, done.stderr
    return [line for line in done.stdout.splitlines() if "succeeded" not in line]


@pytest.mark.slow
@pytest.mark.parametrize("inherits", ["0", "1"])
def test_a_pooled_thread_has_only_the_context_that_its_call_is_given(tmp_path: Path, inherits: str) -> None:
    (tmp_path / "jobs.py").write_text(JOBS)
    names = ["acme", "globex", "initech"]
    enqueue = f"from jobs import export\nfor name in {names}: export.with_options(job_id=name).enqueue(name)"
    lines = run_worker_after(enqueue, tmp_path, inherits)
    assert sorted(lines) == [f"{name} (None, None) {name, name} None {name}" for name in names]


@pytest.mark.slow
@pytest.mark.parametrize("inherits", ["0", "1"])
@pytest.mark.parametrize("source", [TRANSACTIONS, FLASK], ids=["SQLAlchemy", "Flask"])
def test_a_plain_thread_does_not_join_its_starters_transaction(tmp_path: Path, source: str, inherits: str) -> None:
    (tmp_path / "jobs.py").write_text(source)
    assert run_worker_after("import jobs; jobs.main()", tmp_path, inherits) == ["ran: plain thread"]


def test_each_of_our_threads_is_given_a_context() -> None:
    files = [file for file in Path(postroom.__file__).parent.rglob("*.py") if "threading.Thread(" in file.read_text()]
    has_context = {
        f"{file}:{node.lineno}": any(keyword.arg == "context" for keyword in node.keywords)
        for file in files
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "threading.Thread"
    }
    assert has_context
    assert [place for place, is_given in has_context.items() if not is_given] == []
