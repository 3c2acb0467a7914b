"""On Windows a project that uses Postroom works, and whatever needs a broker says that it needs WSL."""

import os
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

import postroom
from postroom.base.system.windows import NEEDS_WSL
from testbed.database import Database
from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT
from tests.live.served_pages import ROOT, serving

pytestmark = pytest.mark.slow

MANAGE = """
import os, sys
import tests.windows
from django.core.management import execute_from_command_line
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
execute_from_command_line(sys.argv)
"""

SETTINGS = """
from site_.settings import *
DATABASES["default"] |= {"NAME": "shop.db", "OPTIONS": {"transaction_mode": "IMMEDIATE"}}
INSTALLED_APPS += ["shop", "postroom.processors.markdown", "postroom.processors.presence"]
MIDDLEWARE += ["postroom.processors.activity.middleware.count_views"]
ROOT_URLCONF = "shop.urls"
SECRET_KEY = "a secret of at least 32 characters"
POSTROOM = {"LIVE_AUDIENCES": "shop.urls.audiences"}
SLOW_QUERIES_OVER = 3600  # On a busy machine any query may be slow, and its report would need the broker.
"""

JOBS = """
from postroom import cron, flow, job

@job
def send_receipt(order: int) -> None: ...

@job(every=cron("0 7 * * *", timezone="UTC"), once=True)
def report() -> None: ...

@flow
def fulfil(run, order: int) -> None: ...
"""

URLS = """
from django.http import HttpResponse
from django.template import RequestContext, Template
from django.urls import path
from site_.urls import urlpatterns

def audiences(request):
    return ["all"]

def home(request):
    return HttpResponse(Template("{% load postroom %}{% live_events %}").render(RequestContext(request)))

urlpatterns = [*urlpatterns, path("", home)]
"""

DJANGO_TESTS = """
from django.contrib.auth.models import User
from django.test import TestCase
from postroom.errors import Unsupported
from postroom.testing import PostroomMixin
from shop.jobs import send_receipt

class WithQueues(PostroomMixin, TestCase):
    def test_cannot_run(self): ...

class WithoutQueues(TestCase):
    def test_logins_work(self):
        self.client.force_login(User.objects.create_superuser("ada"))
        self.assertEqual(self.client.get("/errors/").status_code, 200)
        self.client.logout()

    def test_the_dashboard_says_why_it_is_empty(self):
        self.client.force_login(User.objects.create_superuser("ada"))
        self.assertIn("WSL", self.client.get("/queues/").text)

    def test_a_job_is_refused_in_a_transaction(self):
        with self.assertRaisesMessage(Unsupported, "WSL"):
            send_receipt.enqueue(7)
"""

WITH_SQLALCHEMY = """
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker
from postroom import job
from postroom.sqlalchemy import bind, create_tables

engine = create_engine("sqlite:///shop.db")
Session = sessionmaker(engine)
bind(Session)
create_tables(engine)

@job
def send_receipt() -> None: ...

with Session.begin() as session:
    session.execute(text("CREATE TABLE orders (id integer)"))
with Session.begin() as session:
    session.execute(text("INSERT INTO orders VALUES (7)"))
    print("the database works")
    send_receipt.enqueue()
"""

PATH = os.pathsep.join(map(str, (Path(postroom.__file__).parents[1], ROOT, ROOT / "tests/processors/project")))


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "shop").mkdir()
    files = {
        "manage.py": MANAGE,
        "settings.py": SETTINGS,
        "shop/__init__.py": "",
        "shop/urls.py": URLS,
        "shop/jobs.py": JOBS,
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", PATH)
    monkeypatch.delenv("POSTROOM_BROKER", raising=False)


def python(*words: str) -> tuple[int, str]:
    """Returns the exit status and all output."""
    result = subprocess.run([sys.executable, *words], capture_output=True, text=True, timeout=2 * TIMEOUT)
    return result.returncode, result.stdout + result.stderr


def script(text: str) -> tuple[int, str]:
    return python("-c", f"import tests.windows\n{text}")


def test_check_and_migrate_work() -> None:
    assert python("manage.py", "migrate", "-v0") == (0, "")
    assert python("manage.py", "check", "--database=default") == (
        0,
        "System check identified no issues (0 silenced).\n",
    )


def test_the_check_for_deployment_says_what_it_cannot_see() -> None:
    status, output = python("manage.py", "check", "--deploy")
    assert status == 0
    assert f"(postroom.W018) {NEEDS_WSL}" in output


@pytest.mark.parametrize("database", [pytest.param("postgres", marks=pytest.mark.postgres)], indirect=True)
def test_migrate_works_if_the_database_is_the_broker(database: Database) -> None:
    settings = f"DATABASES = {{'default': {database.django!r}}}\nPOSTROOM['BROKER'] = 'database'\n"
    Path("settings.py").write_text(SETTINGS + settings)
    assert python("manage.py", "migrate", "postroom", "-v0") == (0, "")


def test_runserver_serves_a_page_with_live_events() -> None:
    (port,) = free_ports(1)
    with serving(port, "manage.py", "runserver", "--noreload", str(port), cwd=Path.cwd()):
        page = httpx.get(f"http://127.0.0.1:{port}/", timeout=TIMEOUT)
    assert page.status_code == 200
    assert "live.js" in page.text


def test_collected_page_views_do_not_delay_the_exit() -> None:
    status, output = script("""
import django, os
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
django.setup()
from postroom.processors import publisher
from postroom.processors.activity.record import record_view
publisher.EXIT_RETRY_TIMEOUT = 3600
record_view("/", "7", "computer")
""")
    assert status == 0
    assert output.count(NEEDS_WSL) == 1


def test_only_the_django_tests_that_need_queues_fail() -> None:
    Path("test_shop.py").write_text(DJANGO_TESTS)
    _, output = python("manage.py", "test")
    assert "Ran 4 tests" in output
    assert "FAILED (errors=1)" in output, output
    assert f"Unsupported: {NEEDS_WSL}" in output.partition("ERROR: test_cannot_run")[2]


def test_only_the_pytest_tests_that_need_queues_fail() -> None:
    Path("test_shop.py").write_text("def test_plain(): ...\ndef test_with_queues(postroom): ...\n")
    _, output = script("""
import os, pytest
os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
pytest.main(["-p", "postroom.testing.plugin"])
""")
    assert "1 passed, 1 error" in output
    assert f"Unsupported: {NEEDS_WSL}" in output


@pytest.mark.parametrize(
    "command",
    [
        "postroom worker",
        "process_queue --all",
        "purge_queue email --yes",
        pytest.param("postroom run", marks=pytest.mark.slow),
    ],
)
def test_our_django_commands_say_one_line(command: str) -> None:
    status, output = python("manage.py", *command.split())
    assert status == 1
    assert output.endswith(f": {NEEDS_WSL}\n")
    assert output.count("\n") == 1


def test_the_command_says_one_line() -> None:
    _, output = script("""
from postroom.cli.main import VERBS, main
assert main(["--version"]) == 0
assert {main([verb]) for verb in VERBS} == {1}
""")
    assert set(output.splitlines()) == {f"postroom {postroom.__version__}", f"postroom: {NEEDS_WSL}"}


@pytest.mark.parametrize("broker", ["sqlite:///queues.db", "postgresql://127.0.0.1:1/shop", "amqp://127.0.0.1:1/"])
def test_a_job_is_declared_but_not_enqueued(broker: str) -> None:
    _, output = script(f"""
import postroom
from postroom import *
configure(broker={broker!r})
@job
def send_receipt() -> None: ...
send_receipt.enqueue()
""")
    assert output.endswith(f"Unsupported: {NEEDS_WSL}\n")


def test_sqlalchemy_works_until_a_job_is_enqueued() -> None:
    _, output = script(WITH_SQLALCHEMY)
    assert output.startswith("the database works")
    assert output.endswith(f"Unsupported: {NEEDS_WSL}\n")
