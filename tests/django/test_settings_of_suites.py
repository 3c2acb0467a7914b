"""A suite runs on settings of its own: another database than production's, and overrides."""

from pathlib import Path

import pytest

from .sites import Site

SETTINGS = """
import os

SECRET_KEY = "for tests" * 4
USE_TZ = True
ROOT_URLCONF = "shop.urls"
STATIC_URL = "static/"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
PROCESSORS = "activity email errors inbound_mail markdown presence push slow_queries tasks".split()
INSTALLED_APPS = [
    *(f"django.contrib.{name}" for name in ("auth", "contenttypes", "sessions")),
    "postroom.django",
    "postroom.django.schedules",
    *(f"postroom.processors.{name}" for name in PROCESSORS),
    "shop",
]
MIDDLEWARE = [
    "postroom.processors.slow_queries.middleware.find_slow_queries",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "postroom.django.live.live_events",
    "postroom.processors.activity.middleware.count_views",
]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates"}]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
POSTROOM = {"BROKER": os.environ.get("BROKER", "database"), "RELEASE": "project"}
if "LIVE" in os.environ:
    POSTROOM["LIVE_AUDIENCES"] = "shop.urls.audiences"
TASK_OPTIONS = {"max_attempts": 2, "queue_per_task": False}
TASKS = {"default": {"BACKEND": "postroom.processors.tasks.PostroomBackend", "OPTIONS": TASK_OPTIONS}}
"""

URLS = """
import os
from django.http import HttpResponse
from django.template import RequestContext, Template
from django.urls import path

def audiences(request):
    return ["everybody"]

def page(request):
    source = "{% load postroom %}{% live_events %}" if "LIVE" in os.environ else "Hello"
    return HttpResponse(Template(source).render(RequestContext(request, {"request": request})))

urlpatterns = [path("", page)]
"""

TASKS = """
from django.tasks import task

@task
def fail():
    raise ValueError
"""

WITHOUT_JOBS = """
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import TestCase, TransactionTestCase

class Steps:
    def test_users(self):
        user = User.objects.create(username="ada")
        self.client.force_login(user)
        self.assertEqual(self.client.get("/").status_code, 200)
        self.client.logout()
        user.set_password("another")
        user.save()
        user.delete()

class InTransaction(Steps, TestCase):
    pass

class WithCommits(Steps, TransactionTestCase):
    def test_commands(self):
        call_command("check")
        call_command("check", deploy=True)
        call_command("migrate", skip_checks=False)
"""

OVERRIDES = """
import pytest
from django.contrib.auth.models import User
from django.test import override_settings

from postroom.errors import SettingsError, UnknownQueue
from postroom.extend import broker, find_queue, settings_without_broker
from postroom.processors.email.throttle import Throttle
from postroom.processors.slow_queries.collect import publish_queries
from shop.tasks import fail

def backend(queues=("default",), **options):
    return {"BACKEND": "postroom.processors.tasks.PostroomBackend", "QUEUES": queues, "OPTIONS": options}

def attempts(postroom, task=fail):
    task.enqueue()
    return postroom.drain(raises=False).failed

@pytest.mark.parametrize("round", ["before the handlers are imported", "afterwards"])
@pytest.mark.parametrize("queue_per_task", [False, True])
def test_tasks(db, postroom, round, queue_per_task):
    with override_settings(TASKS={"default": backend(max_attempts=3, queue_per_task=queue_per_task)}):
        assert attempts(postroom) == 3
        with override_settings(TASKS={"default": backend(), "other": backend(["default", "new"], max_attempts=4)}):
            assert attempts(postroom, fail.using(backend="other", queue_name="new")) == 4
        assert attempts(postroom) == 3
    assert attempts(postroom) == 2
    with pytest.raises(UnknownQueue):
        find_queue("task.shop.tasks.fail")

def test_another_kind_of_backend_leaves_the_queues(db, postroom, settings):
    fail.enqueue()
    settings.TASKS = {"default": {"BACKEND": "postroom.processors.tasks.EagerBackend"}}
    assert fail.enqueue().status == "FAILED"
    assert postroom.drain(raises=False).failed == 2

def test_wrong_tasks_are_logged(db, postroom, caplog):
    with override_settings(TASKS={"default": backend(max_attempts=-1)}):
        assert "max_attempts" in caplog.text
    assert attempts(postroom) == 2

def test_postroom(db, postroom, caplog):
    user = User.objects.create(username="ada")
    fail.enqueue()
    with override_settings(POSTROOM={"LIVE_AUDIENCES": "shop.urls.audiences", "NAMESPACE": "other"}):
        with pytest.raises(SettingsError, match="unknown key"), override_settings(POSTROOM={"BORKER": ""}):
            pass
        assert settings_without_broker().release is None
        User.objects.get().delete()
        assert postroom.revoked() == [str(user.pk)]
    assert settings_without_broker().release == "project"
    User.objects.create(username="bob").delete()
    assert len(postroom.revoked()) == 1
    assert not caplog.text
    assert postroom.drain(raises=False).failed == 2

def test_only_a_broker_of_the_test_may_be_used(settings, tmp_path):
    with override_settings(POSTROOM={"BROKER": f"sqlite:///{tmp_path}/own.db"}):
        assert broker().file == tmp_path / "own.db"
    for overridden in (settings.POSTROOM | {"RELEASE": "test"}, {}):
        settings.POSTROOM = overridden
        with pytest.raises(SettingsError, match="the application's real broker"):
            broker()

def test_the_rate_of_mails(settings):
    throttle = Throttle()
    settings.EMAIL_QUEUE_RATE = 0.001
    assert throttle.try_start() == 0
    settings.EMAIL_QUEUE_RATE = 1
    assert throttle.try_start() <= 1

def test_slow_queries(db, postroom):
    def reports():
        User.objects.count()
        publish_queries()
        return len(postroom.published("slow_queries"))

    with override_settings(SLOW_QUERIES_OVER=3600):
        before = reports()
        with override_settings(SLOW_QUERIES_OVER=0):
            assert reports() == before + 1
        reports()  # Publishing has made queries too.
        before = reports()
        assert reports() == before
"""

RUNNERS = {"django": ("-m", "django", "test"), "pytest": ("-m", "pytest", "-q", "-p", "no:cacheprovider")}


def make_site(folder: Path, tests: str) -> Site:
    (folder / "shop").mkdir()
    modules = {"__init__": "", "settings": SETTINGS, "urls": URLS, "tasks": TASKS, "test_shop": tests}
    for name, source in modules.items():
        (folder / "shop" / f"{name}.py").write_text(source)
    site = Site(folder)
    site.env["DJANGO_SETTINGS_MODULE"] = "shop.settings"
    return site


@pytest.mark.slow
@pytest.mark.parametrize(
    ("runner", "env"),
    [("pytest", {}), ("django", {"LIVE": "1"}), ("pytest", {"LIVE": "1", "BROKER": "sqlite:///real.db"})],
    ids=["plain", "live pages", "live pages and a real broker"],
)
def test_a_test_that_enqueues_nothing_needs_no_broker(tmp_path: Path, runner: str, env: dict[str, str]) -> None:
    result = make_site(tmp_path, WITHOUT_JOBS).python(*RUNNERS[runner], cwd=tmp_path, env=env)
    output = result.stdout + result.stderr
    assert result.returncode == 0, output
    assert "3 passed" in output or "Ran 3 tests" in output
    assert "revoked.stream" not in output
    assert not (tmp_path / "real.db").exists()


@pytest.mark.medium
def test_the_same_settings_are_an_error_outside_tests(tmp_path: Path) -> None:
    result = make_site(tmp_path, "").python("-m", "django", "check", cwd=tmp_path)
    assert result.returncode == 1
    assert '(postroom.E003) the broker "database" must be PostgreSQL' in result.stderr


@pytest.mark.slow
def test_overridden_settings_apply_and_are_restored(tmp_path: Path) -> None:
    site = make_site(tmp_path, OVERRIDES)
    result = site.python(*RUNNERS["pytest"], cwd=tmp_path, env={"BROKER": "sqlite:///real.db"})
    assert result.returncode == 0, result.stdout + result.stderr
    assert "10 passed" in result.stdout
