"""A web process and the system checks load no code that only workers and operators use."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from postroom import processors

pytestmark = pytest.mark.medium

NOT_FOR_THE_WEB = ("postroom.operate", "postroom.cli", "postroom.core.consumer", "postroom.core.executor")

BUNDLED_APPS = ["postroom.django.schedules"]
BUNDLED_APPS += sorted(
    f"postroom.processors.{file.parent.name}" for file in Path(processors.__path__[0]).glob("*/apps.py")
)

PROJECT = {
    "settings.py": """
from pathlib import Path


BASE_DIR = Path(__file__).parent
SECRET_KEY = "test"
ROOT_URLCONF = "urls"
INSTALLED_APPS = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "messages", "sessions")]
INSTALLED_APPS += ["postroom.django", "postroom.processors.tasks", "shop"]
MIDDLEWARE = ["postroom.django.live.live_events"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "site.db"}}
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
TASKS = {"default": {"BACKEND": "postroom.processors.tasks.PostroomBackend"}}
""",
    "urls.py": """
from django.contrib import admin
from django.urls import include, path

urlpatterns = [path("admin/", admin.site.urls), path("queues/", include("postroom.django.dashboard.urls"))]
""",
    "shop/__init__.py": "",
    "shop/tasks.py": """
from django.tasks import task

@task
def export(): ...
""",
    "shop/jobs.py": """
from postroom import job

@job
def invite() -> None: ...
""",
}

CHECK = """
from django.core.checks import run_checks

run_checks()
"""

ENQUEUE = """
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import transaction
from django.urls import reverse

from shop.jobs import invite
from shop.tasks import export

call_command("migrate", verbosity=0)
get_wsgi_application()
reverse("postroom:queues")
invite.enqueue()
export.enqueue()
with transaction.atomic():
    invite.enqueue()
    export.enqueue()
"""

FREEZE = """
import contextlib, importlib, pkgutil

import freezegun
import postroom

for module in pkgutil.walk_packages(postroom.__path__, "postroom.", onerror=lambda name: None):
    if not module.name.endswith("__main__"):
        with contextlib.suppress(Exception):  # Models need a project.
            importlib.import_module(module.name)
with freezegun.freeze_time("2031-03-03"):
    pass
"""

# The traceback shows which imports have led to the module. The application cannot catch the exit.
GUARD = """
import os, sys, traceback

class Guard:
    def find_spec(self, name, path, target=None):
        if name in sys.argv[1:]:
            traceback.print_stack()
            print(name, "was imported", file=sys.stderr, flush=True)
            os._exit(1)

sys.meta_path.insert(0, Guard())

import django

django.setup()
"""


def assert_not_imported(folder: Path, script: str, modules: tuple[str, ...], *, settings: str = "") -> None:
    """Runs the script in a new process of the project, with these further lines in its settings."""
    (folder / "shop").mkdir()
    files = PROJECT | {"settings.py": PROJECT["settings.py"] + settings}
    for name, text in files.items():
        (folder / name).write_text(text)
    process = subprocess.run(
        [sys.executable, "-c", GUARD + script, *modules],
        cwd=folder,
        env=os.environ | {"DJANGO_SETTINGS_MODULE": "settings", "POSTROOM_BROKER": f"sqlite:///{folder}/queues.db"},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert process.returncode == 0, process.stderr


def test_the_system_checks_load_no_worker_no_operations_and_no_broker(tmp_path: Path) -> None:
    unused = ("postroom.brokers.base", "postroom.extensions.flows", "postroom.django.connections")
    assert_not_imported(tmp_path, CHECK, NOT_FOR_THE_WEB + unused)


@pytest.mark.parametrize("queue_per_task", [False, True])
def test_an_enqueue_loads_no_worker_and_no_operations(tmp_path: Path, queue_per_task: bool) -> None:
    settings = f"TASKS['default']['OPTIONS'] = dict(queue_per_task={queue_per_task})"
    assert_not_imported(tmp_path, ENQUEUE, NOT_FOR_THE_WEB, settings=settings)


def test_freezegun_can_resolve_every_lazy_import_without_settings() -> None:
    environment = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    process = subprocess.run(
        [sys.executable, "-c", FREEZE], env=environment, capture_output=True, text=True, timeout=120
    )
    assert process.returncode == 0, process.stderr


def test_the_system_checks_do_not_load_the_postgresql_broker(tmp_path: Path) -> None:
    settings = """
DATABASES["default"] = {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "HOST": str(BASE_DIR)}
import os
os.environ["POSTROOM_BROKER"] = f"postgresql:///shop?host={BASE_DIR}"
"""
    assert_not_imported(tmp_path, CHECK, ("postroom.brokers.postgresql.transactions",), settings=settings)


def test_the_bundled_apps_load_no_worker_and_no_operations(tmp_path: Path) -> None:
    settings = f"INSTALLED_APPS = INSTALLED_APPS + [app for app in {BUNDLED_APPS} if app not in INSTALLED_APPS]"
    assert_not_imported(tmp_path, CHECK, NOT_FOR_THE_WEB, settings=settings)
