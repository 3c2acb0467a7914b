"""``python use_extra.py FUNCTION`` uses a feature that needs an extra, in an empty working directory.

``test_installed.py`` runs it in environments that have Postroom and at most one extra."""

import asyncio
import json
import os
import socket
import subprocess
import sys
import threading
from importlib import import_module
from pathlib import Path
from wsgiref.util import setup_testing_defaults

JOBS = """
from postroom import job

@job
def greet(name: str) -> None:
    print(f"hello {name}", flush=True)
"""

TASKS = """
import postroom.celery
from celery import Celery

app = Celery(broker="postroom://")

@app.task
def greet(name):
    print(f"hello {name}", flush=True)
"""

SETTINGS = """
SECRET_KEY = "x" * 50
BASE_DIR = "."
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "postroom.django", "postroom.processors.%s"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
"""


def import_shop(source):
    Path("shop.py").write_text(source)
    return import_module("shop")


def set_up_django(app):
    import django

    import_shop(SETTINGS % app)
    os.environ["DJANGO_SETTINGS_MODULE"] = "shop"
    django.setup()


def manage(*arguments):
    from django.core.management import call_command

    call_command(*arguments)


def run_until(text, command):
    """Runs a module until it prints the text. Exits with status 1 if it ends before that, or after two minutes."""
    arguments = [sys.executable, "-m", *command.split()]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        timer = threading.Timer(120, process.terminate)
        timer.start()
        has_printed = False
        for line in process.stdout:
            print(line, end="")
            if text in line and not has_printed:
                has_printed = True
                process.terminate()
        timer.cancel()
    if not has_printed:
        sys.exit(1)


def job():
    import_shop(JOBS).greet.enqueue("Ada")
    run_until("hello Ada", "postroom process_queue --all --app shop")


def reload():
    # The first job edits the module, and the edited module announces itself when the workers import it again.
    edit = """    with open("shop.py", "a") as file: file.write("print('edited', flush=True)")"""
    import_shop(f"{JOBS}{edit}\n").greet.enqueue("Ada")
    run_until("edited", "postroom run --reload --app shop")


def celery_task():
    os.environ["POSTROOM_CELERY"] = "shop:app"
    import_shop(TASKS).greet.delay("Ada")
    run_until("hello Ada", "postroom process_queue --all --app shop")


def async_session():
    bind = import_module("postroom.sqlalchemy").bind
    from sqlalchemy import create_engine
    from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

    from postroom.sqlalchemy import create_tables

    engine = create_async_engine("sqlite+aiosqlite:///shop.db")
    sessions = async_sessionmaker(engine)
    bind(sessions)
    create_tables(create_engine("sqlite:///shop.db"))

    async def enqueue():
        async with sessions.begin():
            await import_shop(JOBS).greet.aenqueue("Ada")
        await engine.dispose()

    asyncio.run(enqueue())
    run_until("hello Ada", "postroom process_queue --all --app shop")


def live_server():
    import_shop("from postroom import configure; configure(live_secret='x' * 50)")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    run_until("serving live events", f"postroom live --app shop --listen {port}")


def dashboard():
    from postroom.mount import mount_dashboard

    import_shop(JOBS).greet.enqueue("Ada")
    app = mount_dashboard(lambda environ, start: [], "/queues", user=lambda environ: {"id": 1, "is_superuser": True})
    environ = {"SCRIPT_NAME": "", "PATH_INFO": "/queues/"}
    setup_testing_defaults(environ)
    page = b"".join(app(environ, lambda *response: None)).decode()
    print(page)
    assert "greet" in page


def django_app():
    import_module("postroom.django")
    set_up_django("activity")
    manage("migrate")


def bundled_app():
    import_module("postroom.processors")


def secret():
    from postroom import Queue, Secret, configure

    configure(encryption_keys="Y2hhbmdlLW1lLWNoYW5nZS1tZS1jaGFuZ2UtbWUtISE=")
    assert b"blue" not in Queue("tokens", Secret).encode(Secret("blue"))


def markdown():
    from postroom.processors.markdown import render

    rendered = render("*done* :tada:\n```python\npass\n```")
    assert "<em>done</em>" in rendered.html
    assert "🎉" in rendered.text


def mail_server():
    set_up_django("inbound_mail")
    run_until("receiving mails on", "django mail_server 127.0.0.1:0")


def sentry_transport():
    set_up_django("errors")
    transport = import_module("postroom.processors.errors.transport").QueueTransport()
    import sentry_sdk

    sentry_sdk.init(transport=transport)
    assert sentry_sdk.capture_exception(ValueError("wrong"))


def source_maps():
    set_up_django("errors")
    manage("migrate", "--verbosity=0")
    Path("app.js").write_text("run()")
    Path("app.js.map").write_text(json.dumps({"version": 3, "sources": ["app.ts"], "names": [], "mappings": "AAAA"}))
    manage("store_source_maps", ".")


def push():
    """Derives the server's key and creates the clients. It sends nothing."""
    set_up_django("push")
    assert import_module("postroom.processors.push.signing").public_key()
    import_module("postroom.processors.push.services").Services()


if __name__ == "__main__":
    sys.path.insert(0, str(Path.cwd()))
    globals()[sys.argv[1]]()
