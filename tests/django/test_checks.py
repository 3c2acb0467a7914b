"""``manage.py check`` on projects that are wrong, and what else starts of them: nothing."""

import json
import os
import re
from collections.abc import Mapping
from pathlib import Path

import pytest

from testbed.database import Database
from tests import forked

PROJECT = Path(__file__).parent / "project"

BROKEN = {
    "orders/__init__.py": "",
    "orders/queues.py": (
        "from postroom import Queue\n\norders = Queue('orders', int)\nmany = Queue('many', max_attempts=0)\n"
    ),
    # Models are imported before Postroom is ready.
    "returns/__init__.py": "",
    "returns/models.py": "from returns import queues\n",
    "returns/queues.py": "from postroom import Queue\n\n\norders = Queue('orders', int)\n",
    "returns/workers.py": (
        "from postroom import assign_queue\nfrom returns.queues import orders\n\n"
        "@assign_queue(orders)\ndef first(order: int) -> None: ...\n\n"
        "@assign_queue(orders)\ndef second(order: int) -> None: ...\n"
    ),
    "torn/__init__.py": "",
    "torn/workers.py": "import no_such_library\n",
    "mistyped/__init__.py": "",
    "mistyped/workers.py": "from postroom import assign_queue\n\nassign_queu('x')\n",
    "paths/__init__.py": "",
    "paths/queues.py": (
        "from dataclasses import dataclass\nfrom socket import socket\nfrom postroom import Queue\n\n"
        "@dataclass\nclass Scan:\n    file: socket\n\n"
        "scans = Queue('scans', Scan)\n"
    ),
    "paths/workers.py": (
        "from postroom import assign_queue\nfrom paths.queues import Scan, scans\n\n"
        "@assign_queue(scans, once=True, using='archiv')\ndef scan(event: Scan) -> None: ...\n\n"
        "@assign_queue('elsewhere', once=True, using='other')\ndef note(event: int) -> None: ...\n"
    ),
    # A router: all tables are in the default database.
    "site_router.py": "def allow_migrate(db, app_label, **hints):\n    return db == 'default'\n",
    "site_silent.py": "from conf.settings import *\nSILENCED_SYSTEM_CHECKS = ['postroom.E001']\n",
    # So do the URLs, which Django's own checks import.
    "site_urls.py": "from returns import queues\nurlpatterns = []\n",
}


class Site:
    """The project with these apps too."""

    def __init__(self, folder: Path, files: Mapping[str, str], **environment: str) -> None:
        for path, text in files.items():
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            (folder / path).write_text(text)
        self.folder = folder
        apps = [path.partition("/")[0] for path in files if path.endswith("/__init__.py")]
        here = {name: value for name, value in os.environ.items() if not name.startswith(("DJANGO_", "POSTROOM_"))}
        self.environment = here | {
            "PYTHONPATH": os.pathsep.join([str(folder), str(PROJECT), *filter(None, [here.get("PYTHONPATH")])]),
            "PYTHONDONTWRITEBYTECODE": "1",
            "PROJECT_DATA": str(folder),
            "PROJECT_APPS": " ".join(apps),
            "DJANGO_SETTINGS_MODULE": "conf.settings",
            **environment,
        }

    def python(self, *words: str) -> tuple[int, str]:
        """Its status, and what it said on stderr."""
        ended = forked.run(words, self.folder, self.environment)
        return ended.returncode, ended.stderr


@pytest.fixture(scope="module")
def broken(tmp_path_factory: pytest.TempPathFactory) -> Site:
    return Site(tmp_path_factory.mktemp("broken"), BROKEN, PROJECT_URLS="site_urls", PROJECT_ROUTERS="site_router")


@pytest.mark.medium
def test_all_that_is_declared_wrongly_is_told_with_its_places(broken: Site) -> None:
    status, told = broken.python("-m", "django", "check")
    assert status == 1
    at = broken.folder
    assert f"{at}/orders/queues.py:4: (postroom.E001) queue 'many': max_attempts is 0" in told
    # In the order of the imports: the models' come first.
    assert (
        f"{at}/orders/queues.py:3: (postroom.E001) queue 'orders' is declared twice, at {at}/returns/queues.py:4 "
        f"and at {at}/orders/queues.py:3; import the one Queue, or give the other queue or job another name"
    ) in told
    assert (
        f"{at}/returns/workers.py:7: (postroom.E001) queue 'orders' has a handler already, returns.workers.first at "
        f"{at}/returns/workers.py:4; returns.workers.second at {at}/returns/workers.py:7 cannot be a second handler"
    ) in told
    assert "torn.workers: (postroom.W001) It cannot be imported here: ModuleNotFoundError: No module named" in told
    assert f"NameError: name 'assign_queu' is not defined ({at}/mistyped/workers.py, line 3)" in told
    assert (
        f"{at}/paths/queues.py:9: (postroom.E004) No job of queue 'scans' could run: Scan.file is a "
        "socket, "
        "which cannot be decoded from JSON"
    ) in told
    assert (
        f"{at}/paths/workers.py:4: (postroom.E005) queue 'scans' records in database 'archiv', which DATABASES does "
        "not have"
    ) in told
    assert (
        f"{at}/paths/workers.py:7: (postroom.E005) queue 'elsewhere' records in database 'other', in which the "
        "routers allow no postroom_inbox"
    ) in told
    assert told.count("(postroom.") == 8
    assert told.count("HINT: ") == 8
    assert "Traceback" not in told


@pytest.mark.medium
def test_no_web_server_starts(broken: Site) -> None:
    status, told = broken.python("-c", "from conf.wsgi import application")
    assert status == 1
    assert "DeclarationError: queue 'orders' is declared twice" in told


@pytest.mark.medium
@pytest.mark.parametrize(
    "words",
    [
        ("migrate",),
        ("postroom", "queues"),
        ("process_queue", "--all"),
        ("runserver", "--noreload", "--skip-checks"),
        ("migrate", "--settings=site_silent"),
    ],
    ids=" ".join,
)
def test_no_command_starts(broken: Site, words: tuple[str, ...]) -> None:
    status, told = broken.python("-m", "django", *words)
    assert status == 1
    assert "queue 'orders' is declared twice" in told
    assert ("Traceback" in told) == ("--skip-checks" in words or "--settings=site_silent" in words)
    assert not (broken.folder / "default.db").exists()


# A project's own backend inherits from that of a processor.
FORGOTTEN = {
    "site_mail.py": "from postroom.processors.email import EmailBackend\n\nclass Backend(EmailBackend): ...\n",
    "site_torn.py": "raise LookupError('a variable that only the web server has')\n",
    "site_forgetful.py": (
        "from conf.settings import *\n"
        "EMAIL_BACKEND = 'site_mail.Backend'\n"
        "MIDDLEWARE = ['no.such.middleware', 'site_torn.middleware']\n"
        "MIDDLEWARE += ['postroom.processors.activity.middleware.count_views']\n"
        "POSTROOM_NAMESPACE = 'shop'\n"
        "POSTROOM_PUBLISH_TIMEOUT = POSTROOM['PUBLISH_TIMEOUT']\n"
    ),
    "site_complete.py": (
        "from site_forgetful import *\n"
        "INSTALLED_APPS += [f'django.contrib.{app}' for app in ('auth', 'contenttypes')]\n"
        "INSTALLED_APPS += ['postroom.processors.email', 'postroom.processors.activity']\n"
        "del POSTROOM_NAMESPACE\n"
    ),
}


@pytest.mark.medium
def test_settings_without_effect_are_reported(tmp_path: Path) -> None:
    site = Site(tmp_path, FORGOTTEN)
    status, told = site.python("-m", "django", "check", "--settings=site_forgetful")
    assert status == 0
    assert "(postroom.W012) site_mail.Backend enqueues jobs that no worker of this project will run" in told
    assert 'HINT: Add "postroom.processors.email" to INSTALLED_APPS.' in told
    assert 'HINT: Add "postroom.processors.activity" to INSTALLED_APPS.' in told
    assert "(postroom.W013) The setting POSTROOM_NAMESPACE has no effect.\n\tHINT: Write POSTROOM = {" in told
    assert told.count("(postroom.") == 3
    assert "(postroom." not in site.python("-m", "django", "check", "--settings=site_complete")[1]


@pytest.mark.medium
def test_postroom_itself_is_no_app(tmp_path: Path) -> None:
    site = Site(tmp_path, {"site_short.py": "from conf.settings import *\nINSTALLED_APPS = ['postroom']\n"})
    status, told = site.python("-m", "django", "process_queue", "--all", "--settings=site_short")
    assert status == 1
    assert 'add "postroom.django" to INSTALLED_APPS' in told


LOOKING = """
import time
import django
from django.core.management import call_command
from django.db import connection

django.setup()
call_command("check", databases=["default"])
call_command("migrate", verbosity=0)
with connection.cursor() as cursor:
    statement = "INSERT INTO postroom_outbox (queue, published, meta, body) VALUES (%s, %s, %s, %s)"
    cursor.execute(statement, ["invites", time.time() - 61, b"{}", b"{}"])
call_command("check", databases=["default"])
call_command("migrate", skip_checks=False, verbosity=0)
"""


@pytest.mark.medium
def test_missing_tables_and_a_missing_relay_are_reported(database: Database, tmp_path: Path) -> None:
    site = Site(tmp_path, {}, PROJECT_DATABASES=json.dumps({"default": database.django}))
    status, told = site.python("-c", LOOKING)
    assert status == 0, told
    first, *then = told.split("(postroom.W003) ")
    tables = "postroom_inbox, postroom_outbox, postroom_relay, postroom_results"
    assert f"(postroom.W002) Database 'default' has no {tables}: " in first
    assert len(then) == 2
    waits = r"1 job waits in the outbox of 'default', the oldest for \d+ s, and"
    assert all(re.match(waits, each) for each in then)
    assert all("W002" not in each for each in then)
    assert ("W004" in told) == (database.kind == "sqlite")


@pytest.mark.medium
def test_an_app_of_ours_that_was_added_without_its_migration(tmp_path: Path) -> None:
    site = Site(tmp_path, {}, PROJECT_APPS="postroom.django.schedules")
    assert site.python("-m", "django", "migrate", "postroom", "-v0")[0] == 0
    _, told = site.python("-m", "django", "check", "--database", "default")
    assert "(postroom.W002) Database 'default' has no postroom_schedule: everything that needs them fails." in told


@pytest.mark.medium
def test_migrate_does_not_say_that_it_should_be_run(tmp_path: Path) -> None:
    status, told = Site(tmp_path, {}).python("-m", "django", "migrate", "-v0")
    assert (status, told) == (0, "")


def a_job(name: str, decorator: str = "from postroom import job\n@job") -> str:
    return f"{decorator}\ndef {name}() -> None: ...\n"


SHARED = "from postroom import job\n@job(queue='github')"
SCATTERED = {
    "store/__init__.py": "",
    # Consumers import these.
    "store/jobs.py": "from . import indirect\n" + a_job("in_jobs", SHARED),
    "store/tasks.py": a_job("in_tasks"),
    "store/indirect.py": "def later():\n    import store.lazy\n" + a_job("indirect"),
    "store/models.py": a_job("in_models"),
    "store/signals.py": a_job("in_signals"),
    "store/apps.py": (
        "from django.apps import AppConfig\nclass Config(AppConfig):\n    name = 'store'\n"
        "    def ready(self):\n        from . import signals\n"
    ),
    # They do not import these.
    "store/views.py": a_job("in_views"),
    "store/shared.py": a_job("shares", SHARED),
    "store/common.py": "import postroom\ndef task(function):\n    return postroom.job(function)\n",
    "store/wrapped.py": a_job("wrapped", "from .common import task\n@task"),
    "store/lazy.py": a_job("lazy"),
    "store/tests.py": a_job("in_tests"),
    "store/urls.py": "from . import indirect, models, shared, signals, tasks, views, wrapped\nurlpatterns = []\n",
    "site_urls.py": "from django.urls import include, path\nurlpatterns = [path('', include('store.urls'))]\n",
    # These are something else.
    "jobs/__init__.py": "",
    "jobs/tasks.py": "from no_such_library import job\n@job\ndef theirs(): ...\n",
    "jobs/jobs/hourly.py": "raise SystemExit('it was imported')\n",
}


@pytest.mark.medium
@pytest.mark.parametrize("first", ["site_urls", "postroom.django.project"])
def test_jobs_that_no_consumer_imports_are_named(tmp_path: Path, first: str) -> None:
    """Django runs its checks in any order, so the URLs may be imported before the workers or after them."""
    site = Site(tmp_path, SCATTERED, PROJECT_URLS="site_urls")
    check = "from django.core.management import call_command; call_command('check')"
    status, told = site.python("-c", f"import django; django.setup(); import {first}, store.tests; {check}")
    assert status == 0, told
    named = re.findall(r"W016\) store\.(\S+) would never run", told)
    assert sorted(named) == ["lazy.lazy", "shared.shares", "views.in_views", "wrapped.wrapped"]
    assert told.count("(postroom.") == 4
    assert f"{tmp_path}/store/views.py:2: (postroom.W016) store.views.in_views would never run, because" in told
    assert "or add `import store.views` to a workers.py" in told


@pytest.mark.medium
def test_a_factory_that_is_not_discovered_is_named(tmp_path: Path) -> None:
    files = {
        "store/__init__.py": "",
        "store/factory.py": "from postroom import job\ndef register(name):\n    job(name)(lambda: None)\n",
        "store/tasks.py": "from .factory import register\nregister('sync')\n",
        "store/ab_tests.py": a_job("assign"),
    }
    _, told = Site(tmp_path, files).python("-m", "django", "check")
    assert "tasks.py:2: (postroom.W016) What register(…) declares would never run" in told
    assert "or add `import store.tasks` to a workers.py" in told
    assert "(postroom.W016) store.ab_tests.assign would never run" in told


def test_consumers_find_the_jobs_and_tasks_of_an_app(tmp_path: Path) -> None:
    names = "from postroom.core.queues import registry; sys.exit(' '.join(registry.assignments()))"
    _, told = Site(tmp_path, SCATTERED).python("-c", f"import sys, postroom.django.project; {names}")
    assert {"github", "in_tasks", "indirect", "in_models", "in_signals"} <= set(told.split())
    assert not {"in_views", "lazy", "wrapped"} & set(told.split())


def test_a_jobs_module_that_cannot_be_imported_is_reported(tmp_path: Path) -> None:
    site = Site(tmp_path, {"store/__init__.py": "", "store/jobs.py": a_job("send") + "mistyped\n"})
    status, told = site.python("-m", "django", "check")
    assert status == 1
    assert "store.jobs: (postroom.E002) It cannot be imported: NameError" in told
    _, told = site.python("-m", "django", "postroom", "queues")
    assert "the Django project cannot be imported: NameError" in told


@pytest.mark.medium
@pytest.mark.parametrize(
    ("guess", "ours"),
    [
        ("process_queue --all --burst", "write --until-empty"),
        ("postroom process_queue --burst", "write --until-empty"),
        ("postroom worker --burst", "write --until-empty"),
    ],
)
def test_a_guessed_command_fails_with_our_spelling(tmp_path: Path, guess: str, ours: str) -> None:
    status, told = Site(tmp_path, {"store/__init__.py": ""}).python("-m", "django", *guess.split())
    assert status == 2
    assert ours in told
