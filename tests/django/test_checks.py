"""``manage.py check`` reports a project's mistakes. A wrong declaration also stops commands and web servers."""

import json
import os
import re
from collections.abc import Mapping
from pathlib import Path

import pytest

from testbed.database import Database
from tests import forked

PROJECT = Path(__file__).parent / "project"

# The files of a project with eight mistakes.
BROKEN_FILES = {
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
    "needs_lib/__init__.py": "",
    "needs_lib/workers.py": "import no_such_library\n",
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
    # This router allows tables only in the default database.
    "site_router.py": "def allow_migrate(db, app_label, **hints):\n    return db == 'default'\n",
    "site_silent.py": "from conf.settings import *\nSILENCED_SYSTEM_CHECKS = ['postroom.E001']\n",
    # Django's own checks import the URLs, and with them the duplicate queue.
    "site_urls.py": "from returns import queues\nurlpatterns = []\n",
}


class Site:
    """The tests' Django project, with ``files`` added in ``folder``. Each package among them is an installed app."""

    def __init__(self, folder: Path, files: Mapping[str, str], **environment: str) -> None:
        for path, text in files.items():
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            (folder / path).write_text(text)
        self.folder = folder
        apps = [path.partition("/")[0] for path in files if path.endswith("/__init__.py")]
        inherited = {
            name: value for name, value in os.environ.items() if not name.startswith(("DJANGO_", "POSTROOM_"))
        }
        python_path = [str(folder), str(PROJECT)]
        if inherited.get("PYTHONPATH"):
            python_path.append(inherited["PYTHONPATH"])
        self.environment = inherited | {
            "PYTHONPATH": os.pathsep.join(python_path),
            "PYTHONDONTWRITEBYTECODE": "1",
            "PROJECT_DATA": str(folder),
            "PROJECT_APPS": " ".join(apps),
            "DJANGO_SETTINGS_MODULE": "conf.settings",
            **environment,
        }

    def python(self, *arguments: str) -> tuple[int, str]:
        """Runs Python in the project, and returns its exit status and its stderr."""
        result = forked.run(arguments, self.folder, self.environment)
        return result.returncode, result.stderr


@pytest.fixture(scope="module")
def broken(tmp_path_factory: pytest.TempPathFactory) -> Site:
    return Site(
        tmp_path_factory.mktemp("broken"), BROKEN_FILES, PROJECT_URLS="site_urls", PROJECT_ROUTERS="site_router"
    )


@pytest.mark.medium
def test_every_wrong_declaration_is_reported_with_its_location(broken: Site) -> None:
    status, stderr = broken.python("-m", "django", "check")
    assert status == 1
    folder = broken.folder
    assert f"{folder}/orders/queues.py:4: (postroom.E001) queue 'many': max_attempts is 0" in stderr
    # The declarations are listed in import order, and returns/models.py imports its queues first.
    assert (
        f"{folder}/orders/queues.py:3: (postroom.E001) queue 'orders' is declared twice, "
        f"at {folder}/returns/queues.py:4 "
        f"and at {folder}/orders/queues.py:3; import the one Queue, or give the other queue or job another name"
    ) in stderr
    assert (
        f"{folder}/returns/workers.py:7: (postroom.E001) queue 'orders' has a handler already, "
        "returns.workers.first at "
        f"{folder}/returns/workers.py:4; returns.workers.second at {folder}/returns/workers.py:7 "
        "cannot be a second handler"
    ) in stderr
    assert (
        "needs_lib.workers: (postroom.W001) It cannot be imported here: ModuleNotFoundError: No module named"
        in stderr
    )
    suggestion = ". Did you mean: 'assign_queue'?"
    assert f"name 'assign_queu' is not defined{suggestion} ({folder}/mistyped/workers.py, line 3)" in stderr
    assert (
        f"{folder}/paths/queues.py:9: (postroom.E004) No job of queue 'scans' could run: Scan.file is a "
        "socket, which cannot be decoded from JSON"
    ) in stderr
    assert (
        f"{folder}/paths/workers.py:4: (postroom.E005) queue 'scans' records in database 'archiv', "
        "which DATABASES does not have"
    ) in stderr
    assert (
        f"{folder}/paths/workers.py:7: (postroom.E005) queue 'elsewhere' records in database 'other', in which the "
        "routers allow no postroom_inbox"
    ) in stderr
    assert stderr.count("(postroom.") == 8
    assert stderr.count("HINT: ") == 8
    assert "Traceback" not in stderr


@pytest.mark.medium
def test_annotations_that_a_declaration_cannot_read_are_checked(tmp_path: Path) -> None:
    jobs = (
        "from postroom import job\nlazy from no_such_library import Scan\n"
        "@job\ndef good(order: Order): ...\n"
        "@job(queue='shared')\ndef mistyped(order: Ordre): ...\n"
        "@job\ndef needs_library(scan: Scan): ...\n"
        "Order = int\n"
    )
    status, stderr = Site(tmp_path, {"shop/__init__.py": "", "shop/jobs.py": jobs}).python("-m", "django", "check")
    assert status == 1
    assert "jobs.py:5: (postroom.E001) the annotations of job mistyped cannot be read: name 'Ordre'" in stderr
    assert "jobs.py:7: (postroom.W001) the annotations of job needs_library cannot be read: No module" in stderr
    assert stderr.count("(postroom.") == 2


@pytest.mark.medium
def test_a_wrong_declaration_stops_the_web_server(broken: Site) -> None:
    status, stderr = broken.python("-c", "from conf.wsgi import application")
    assert status == 1
    assert "DeclarationError: queue 'orders' is declared twice" in stderr


@pytest.mark.medium
@pytest.mark.parametrize(
    "arguments",
    [
        ("migrate",),
        ("postroom", "queues"),
        ("process_queue", "--all"),
        ("runserver", "--noreload", "--skip-checks"),
        ("migrate", "--settings=site_silent"),
    ],
    ids=" ".join,
)
def test_a_wrong_declaration_stops_every_command(broken: Site, arguments: tuple[str, ...]) -> None:
    status, stderr = broken.python("-m", "django", *arguments)
    assert status == 1
    assert "queue 'orders' is declared twice" in stderr
    assert ("Traceback" in stderr) == ("--skip-checks" in arguments or "--settings=site_silent" in arguments)
    assert not (broken.folder / "default.db").exists()


# ``site_forgetful`` uses two processors without installing their apps, one of them through a subclass of its backend.
# It also has a setting outside POSTROOM. ``site_complete`` corrects these three mistakes.
INEFFECTIVE_SETTINGS_FILES = {
    "site_mail.py": "from postroom.processors.email import EmailBackend\n\nclass Backend(EmailBackend): ...\n",
    "site_unimportable.py": "raise LookupError('a variable that only the web server has')\n",
    "site_forgetful.py": (
        "from conf.settings import *\n"
        "EMAIL_BACKEND = 'site_mail.Backend'\n"
        "MIDDLEWARE = ['no.such.middleware', 'site_unimportable.middleware']\n"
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
    site = Site(tmp_path, INEFFECTIVE_SETTINGS_FILES)
    status, stderr = site.python("-m", "django", "check", "--settings=site_forgetful")
    assert status == 0
    assert "(postroom.W012) site_mail.Backend enqueues jobs that no worker of this project will run" in stderr
    assert 'HINT: Add "postroom.processors.email" to INSTALLED_APPS.' in stderr
    assert 'HINT: Add "postroom.processors.activity" to INSTALLED_APPS.' in stderr
    assert "(postroom.W013) The setting POSTROOM_NAMESPACE has no effect.\n\tHINT: Write POSTROOM = {" in stderr
    assert stderr.count("(postroom.") == 3
    assert "(postroom." not in site.python("-m", "django", "check", "--settings=site_complete")[1]


@pytest.mark.medium
def test_installing_postroom_instead_of_postroom_django_is_an_error(tmp_path: Path) -> None:
    site = Site(tmp_path, {"site_short.py": "from conf.settings import *\nINSTALLED_APPS = ['postroom']\n"})
    status, stderr = site.python("-m", "django", "process_queue", "--all", "--settings=site_short")
    assert status == 1
    assert 'add "postroom.django" to INSTALLED_APPS' in stderr


# Runs the checks once before the tables exist, and twice after a job has waited in the outbox for over a minute.
DATABASE_CHECKS_SCRIPT = """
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
    status, stderr = site.python("-c", DATABASE_CHECKS_SCRIPT)
    assert status == 0, stderr
    before_migration, *relay_warnings = stderr.split("(postroom.W003) ")
    tables = "postroom_inbox, postroom_outbox, postroom_relay, postroom_results"
    assert f"(postroom.W002) Database 'default' has no {tables}: " in before_migration
    assert len(relay_warnings) == 2
    pattern = r"1 job waits in the outbox of 'default', the oldest for \d+ (seconds|minutes?), and"
    assert all(re.match(pattern, warning) for warning in relay_warnings)
    assert all("W002" not in warning for warning in relay_warnings)
    assert ("W004" in stderr) == (database.kind == "sqlite")


@pytest.mark.medium
def test_an_unmigrated_postroom_app_is_reported(tmp_path: Path) -> None:
    site = Site(tmp_path, {}, PROJECT_APPS="postroom.django.schedules")
    assert site.python("-m", "django", "migrate", "postroom", "-v0")[0] == 0
    _, stderr = site.python("-m", "django", "check", "--database", "default")
    assert "(postroom.W002) Database 'default' has no postroom_schedule: everything that needs them fails." in stderr


@pytest.mark.medium
def test_migrate_does_not_warn_about_missing_tables(tmp_path: Path) -> None:
    status, stderr = Site(tmp_path, {}).python("-m", "django", "migrate", "-v0")
    assert (status, stderr) == (0, "")


def job_source(name: str, decorator: str = "from postroom import job\n@job") -> str:
    return f"{decorator}\ndef {name}() -> None: ...\n"


SHARED_QUEUE_DECORATOR = "from postroom import job\n@job(queue='github')"
SCATTERED_JOB_FILES = {
    "store/__init__.py": "",
    # Consumers import these.
    "store/jobs.py": "from . import indirect\n" + job_source("in_jobs", SHARED_QUEUE_DECORATOR),
    "store/tasks.py": job_source("in_tasks"),
    "store/indirect.py": "def later():\n    import store.lazy\n" + job_source("indirect"),
    "store/models.py": job_source("in_models"),
    "store/signals.py": job_source("in_signals"),
    "store/apps.py": (
        "from django.apps import AppConfig\nclass Config(AppConfig):\n    name = 'store'\n"
        "    def ready(self):\n        from . import signals\n"
    ),
    # Consumers do not import these.
    "store/views.py": job_source("in_views"),
    "store/shared.py": job_source("shares", SHARED_QUEUE_DECORATOR),
    "store/common.py": "import postroom\ndef task(function):\n    return postroom.job(function)\n",
    "store/wrapped.py": job_source("wrapped", "from .common import task\n@task"),
    "store/lazy.py": job_source("lazy"),
    "store/tests.py": job_source("in_tests"),
    "store/urls.py": "from . import indirect, models, shared, signals, tasks, views, wrapped\nurlpatterns = []\n",
    "site_urls.py": "from django.urls import include, path\nurlpatterns = [path('', include('store.urls'))]\n",
}


@pytest.mark.medium
def test_the_doctor_names_the_jobs_that_only_the_urlconf_imports(tmp_path: Path) -> None:
    site = Site(tmp_path, SCATTERED_JOB_FILES, PROJECT_URLS="site_urls")
    assert site.python("-m", "django", "migrate", "-v0")[0] == 0
    site.python("-m", "django", "postroom", "declare")
    output = forked.run(["-m", "django", "postroom", "doctor"], site.folder, site.environment).stdout
    reported = re.findall(r"(\w+) would never run, because only the URLconf imports (\S+)", " ".join(output.split()))
    assert reported == [("shares", "store.shared"), ("in_views", "store.views"), ("wrapped", "store.wrapped")], output


@pytest.mark.medium
@pytest.mark.parametrize("is_library", [True, False])
def test_only_a_librarys_tasks_may_fail_to_import(tmp_path: Path, is_library: bool) -> None:
    files = {"addon/__init__.py": "", "addon/jobs.py": "", "addon/tasks.py": "import no_such_queue"}
    site = Site(tmp_path / ("site-packages" if is_library else "project"), files)
    status, stderr = site.python("-m", "django", "postroom", "worker", "--until-empty", "--queue", "invites")
    assert ("Postroom imports addon.tasks to find jobs" in stderr) != is_library, stderr
    assert ("consuming invites" in stderr) == is_library, stderr
    assert is_library or status != 0
    assert ("addon.tasks: (postroom.W001)" in site.python("-m", "django", "check")[1]) != is_library


def test_consumers_find_the_jobs_and_tasks_of_an_app(tmp_path: Path) -> None:
    print_queues = "from postroom.core.queues import registry; sys.exit(' '.join(registry.assignments()))"
    _, stderr = Site(tmp_path, SCATTERED_JOB_FILES).python(
        "-c", f"import sys, postroom.django.project; {print_queues}"
    )
    assert {"github", "in_tasks", "indirect", "in_models", "in_signals"} <= set(stderr.split())
    assert not {"in_views", "lazy", "wrapped"} & set(stderr.split())


def test_a_jobs_module_that_cannot_be_imported_is_reported(tmp_path: Path) -> None:
    site = Site(tmp_path, {"store/__init__.py": "", "store/jobs.py": job_source("send") + "mistyped\n"})
    status, stderr = site.python("-m", "django", "check")
    assert status == 1
    assert "store.jobs: (postroom.E002) It cannot be imported: NameError" in stderr
    _, stderr = site.python("-m", "django", "postroom", "queues")
    assert "the Django project cannot be imported: NameError" in stderr
