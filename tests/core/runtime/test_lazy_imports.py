"""A lazy import of one of the project's modules hides nothing from workers and publishers."""

import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from testbed.waiting import TIMEOUT

pytestmark = pytest.mark.medium

WORKER = ("-m", "postroom", "worker", "--app", "shop", "--until-empty")
JOB = "from postroom import job\n@job\ndef {0}() -> None: print('ran {0}')\n"
NOTE = JOB.format("note")
ENQUEUE = "from shop.jobs import note; note.enqueue()"
CONFIGURE = "from postroom import configure\nconfigure(broker='sqlite:///chosen.db')\n"
MIDDLEWARE = """
from postroom import around_consume, around_publish

@around_publish
def stamp(queue, messages):
    for message in messages:
        message.headers["stamp"] = "red"
    yield

@around_consume
def show(queue, events):
    print(queue, "has the stamp", events[0].headers.get("stamp"))
    yield
"""
SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["postroom.django", "postroom.processors.tasks", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}}
TASKS = {"default": {"BACKEND": "postroom.processors.tasks.PostroomBackend"}}
"""


class Shop:
    """A project in ``folder``, whose libraries are in ``site-packages`` there."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("POSTROOM", "DJANGO"))}
        self.env |= {"PYTHONPATH": str(folder / "site-packages"), "POSTROOM_PUBLISH_TIMEOUT": "30"}

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)

    def run(self, *words: str, fails: bool = False) -> str:
        result = subprocess.run(
            [sys.executable, *words], cwd=self.folder, env=self.env, capture_output=True, text=True, timeout=TIMEOUT
        )
        output = result.stdout + result.stderr
        assert bool(result.returncode) == fails, output
        return output

    def databases(self) -> list[str]:
        return sorted(file.name for file in self.folder.glob("*.db"))


@pytest.fixture
def shop(tmp_path: Path) -> Shop:
    return Shop(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("keyword", ["lazy ", ""], ids=["keyword", "PYTHON_LAZY_IMPORTS"])
def test_jobs_schedules_settings_and_middleware_work(shop: Shop, keyword: str) -> None:
    shop.env["PYTHON_LAZY_IMPORTS"] = "normal" if keyword else "all"
    imports = ["import config", "from shop import mails", "from .middleware import stamp", "import shop.deep.a.b"]
    shop.write(
        {
            "config.py": CONFIGURE,
            "shop/jobs.py": "".join(f"{keyword}{line}\n" for line in imports) + NOTE,
            "shop/mails.py": f"{keyword}from billing.receipts import receipt",
            "shop/middleware.py": MIDDLEWARE,
            "shop/deep/a/b.py": JOB.format("tick").replace("@job", "@job(every='1h')"),
            "billing/receipts.py": JOB.format("receipt"),
        }
    )
    shop.run("-c", ENQUEUE)
    output = shop.run(*WORKER)
    assert "chosen.db: consuming note, receipt, tick" in output
    assert "note has the stamp red" in output
    assert shop.databases() == ["chosen.db"]


@pytest.mark.parametrize(
    "use",
    [
        "import asyncio; asyncio.run(note.aenqueue())",
        "note.enqueue_many([{}])",
        "note.status('01ARZ3NDEKTSV4RRFFQ69G5FAV')",
    ],
)
def test_any_first_use_has_the_configured_broker(shop: Shop, use: str) -> None:
    shop.write({"config.py": CONFIGURE, "shop/jobs.py": f"lazy import config\n{NOTE}"})
    script = f"from shop.jobs import note; import sys; assert 'config' not in sys.modules; {use}"
    shop.run("-c", f"{script}; assert 'config' in sys.modules")
    assert "postroom.db" not in shop.databases()


@pytest.mark.slow
def test_the_worker_relays_the_outbox_of_a_lazily_bound_database(shop: Shop) -> None:
    database = "import sqlalchemy, postroom.sqlalchemy\nengine = sqlalchemy.create_engine('sqlite:///shop.db')\n"
    shop.write(
        {
            "db.py": f"{database}postroom.sqlalchemy.bind(engine)",
            "shop/jobs.py": f"lazy from db import engine\n{NOTE}",
        }
    )
    commit_and_die = f"""
import os
from db import engine
with engine.begin() as connection:
    connection.exec_driver_sql("CREATE TABLE orders (id int)")
with engine.begin() as connection:
    connection.exec_driver_sql("INSERT INTO orders VALUES (7)")
    {ENQUEUE}
    engine.dialect.do_commit = lambda driver: (driver.commit(), os._exit(0))
"""
    shop.run("-c", commit_and_die)
    with closing(sqlite3.connect(shop.folder / "shop.db")) as connection:
        assert connection.execute("SELECT count(*) FROM postroom_outbox").fetchone() == (1,)
    assert "ran note" in shop.run(*WORKER)


@pytest.mark.parametrize("place", ["", "site-packages/"], ids=["checkout", "installed"])
def test_libraries_stay_lazy_and_cycles_stay_broken(shop: Shop, place: str) -> None:
    shop.env["POSTROOM_BROKER"] = f"sqlite:///{shop.folder}/chosen.db"
    shop.write(
        {
            "site-packages/heavy.py": "raise SystemExit('it was imported')",
            f"{place}shop/__init__.py": "lazy import heavy, absent\nlazy from .orders import orders",
            f"{place}shop/orders.py": "lazy from shop import heavy\nlazy from shop.mails import note\norders = [7]",
            f"{place}shop/mails.py": f"from shop import orders\nprint('the orders are', orders)\n{NOTE}",
        }
    )
    output = shop.run(*WORKER)
    assert "consuming note" in output
    assert "the orders are [7]" in output


def test_the_running_script_is_not_imported_again(shop: Shop) -> None:
    shop.write({"web.py": f"print('started'); {ENQUEUE}", "shop/jobs.py": f"lazy from web import app\n{NOTE}"})
    assert shop.run("web.py") == "started\n"


def test_an_enqueue_during_an_import_does_not_close_a_cycle(shop: Shop) -> None:
    shop.write(
        {
            "config.py": CONFIGURE,
            "shop/jobs.py": f"lazy import config, shop.late\n{NOTE}note.enqueue()\nLAST = 1",
            "shop/late.py": "from shop.jobs import LAST\nprint('late has run')",
        }
    )
    assert shop.run("-c", ENQUEUE) == "late has run\n"
    assert shop.databases() == ["chosen.db"]


@pytest.mark.slow
def test_a_module_that_fails_stops_the_worker_and_a_publisher_that_may_lack_its_broker(shop: Shop) -> None:
    shop.write({"shop/jobs.py": f"lazy from shop.model import guess\n{NOTE}", "shop/model.py": "import absent"})
    for command in (WORKER, ("-c", ENQUEUE)):
        output = shop.run(*command, fails=True)
        assert "No module named 'absent'" in output
        assert "Postroom resolves the lazy import of shop.model," in output
    assert shop.databases() == []
    shop.env["POSTROOM_BROKER"] = "sqlite:///chosen.db"
    output = shop.run("-c", f"{ENQUEUE}; import wave; note.enqueue()")
    assert output.count("is imported lazily, and cannot be imported here") == 1


@pytest.mark.slow
@pytest.mark.parametrize("keyword", ["lazy ", ""], ids=["keyword", "PYTHON_LAZY_IMPORTS"])
def test_django_finds_jobs_and_receivers(shop: Shop, keyword: str) -> None:
    shop.env |= {"DJANGO_SETTINGS_MODULE": "settings", "PYTHON_LAZY_IMPORTS": "normal" if keyword else "all"}
    shop.write(
        {
            "settings.py": SETTINGS,
            "site-packages/heavy.py": "raise SystemExit('it was imported')",
            "shop/__init__.py": "",
            "shop/tasks.py": f"{keyword}import heavy\n{keyword}from shop import mails",
            "shop/models.py": f"{keyword}from . import receivers",
            "shop/signals.py": "from django.dispatch import Signal\npaid = Signal()",
            "shop/receivers.py": "from .signals import paid\npaid.connect(lambda **_: print('received'), weak=False)",
            "shop/mails.py": "from .signals import paid\n" + NOTE.replace("print('ran note')", "paid.send(None)"),
        }
    )
    shop.run("-m", "django", "migrate")
    shop.run("-m", "django", "postroom", "publish", "note", "{}")
    assert "received" in shop.run("-m", "django", "postroom", "worker", "--until-empty")
    shop.write({"shop/receivers.py": "misspelled"})
    assert "a lazy import: (postroom.E002)" in shop.run("-m", "django", "check", fails=True)


@pytest.mark.slow
def test_celery_finds_its_tasks(shop: Shop) -> None:
    shop.env |= {"POSTROOM_CELERY": "shop.celery:app", "POSTROOM_BROKER": "sqlite:///chosen.db"}
    shop.write(
        {
            "shop/celery.py": "from celery import Celery\napp = Celery(broker='postroom://', include=['shop.work'])",
            "shop/work.py": "lazy from shop.mails import send",
            "shop/mails.py": "from shop.celery import app\n@app.task\ndef send(): open('sent', 'w').close()",
        }
    )
    shop.run("-c", "from shop.mails import send; send.delay()")
    shop.run("-m", "postroom", "worker", "--until-empty")
    assert (shop.folder / "sent").exists()


def test_an_enqueue_is_refused_in_a_transaction_that_began_before_a_deferred_bind(shop: Shop) -> None:
    database = (
        "from sqlalchemy import create_engine, orm\nSession = orm.sessionmaker(create_engine('sqlite:///a.db'))"
    )
    wiring = "from postroom.sqlalchemy import bind\nfrom shop.db import Session\nbind(Session)"
    shop.write(
        {"shop/__init__.py": CONFIGURE, "shop/db.py": database, "shop/wiring.py": wiring, "shop/jobs.py": NOTE}
    )
    script = """
from sqlalchemy import text
lazy import shop.wiring
from shop.db import Session
from shop.jobs import note
for _ in range(2):
    with Session() as session:
        session.execute(text("SELECT 1"))
        try:
            note.enqueue()
        except Exception as error:
            print(error)
        session.rollback()
"""
    shop.write({"web.py": script})
    assert shop.run("web.py").count("import it without lazy") == 1
    assert "ran note" not in shop.run(*WORKER)
