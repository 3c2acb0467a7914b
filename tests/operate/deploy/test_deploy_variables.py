"""The printed services run with the application's settings, or ``deploy`` names the variables that they lack."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from testbed.supervisord import Supervisord
from testbed.waiting import eventually
from tests.project import Project

pytestmark = pytest.mark.medium

URL = "smtp://app:hunter2@mail.example"
POSTGRESQL = "--broker=postgresql://127.0.0.1:1/shop"
WAYS_TO_READ = {
    "default": "import os\nURL = os.environ.get('SHOP_MAIL_URL', 'console:')",
    "required": "import os\nURL = os.environ['SHOP_MAIL_URL']",
    "not kept": "import logging, os\nlogging.getLogger(os.getenv('SHOP_MAIL_URL'))",
    "beside a scan": "import os, urllib.request\nurllib.request.getproxies()\nURL = os.getenv('SHOP_MAIL_URL')",
    "flask": "import flask\napp = flask.Flask(__name__)\napp.config.from_prefixed_env('SHOP')",
    "copy": "import os\nURL = {name.lower(): value for name, value in os.environ.items()}.get('shop_mail_url')",
}
REPORTS_URL = """
import os, pathlib
URL = os.environ.get("SHOP_MAIL_URL", "console:")
pathlib.Path("seen").write_text(URL)
"""
MANAGE = """
import os
from django.core.management import execute_from_command_line
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
execute_from_command_line()
"""
DJANGO_SETTINGS = """
import os
from django.core.management.utils import get_random_secret_key
SECRET_KEY = get_random_secret_key()
INSTALLED_APPS = ["postroom.django", "shop"]
EMAIL_HOST = os.environ.get("SHOP_MAIL_URL", "localhost")
"""


@pytest.fixture
def shop(local: Project) -> Project:
    local.environment |= {"SHOP_MAIL_URL": URL, "UNRELATED": "yes"}
    write_application(local, REPORTS_URL)
    return local


def write_application(project: Project, code: str) -> None:
    (project.folder / "shop" / "__init__.py").write_text(code)


def assert_refused(project: Project, sentence: str, *words: str) -> None:
    result = project.command("deploy", *words)
    assert (result.status, result.out) == (1, ""), result
    assert sentence in result.err
    assert "hunter2" not in result.err


@pytest.mark.parametrize("way", WAYS_TO_READ)
def test_a_missing_variable_is_named_without_its_value(shop: Project, way: str) -> None:
    write_application(shop, WAYS_TO_READ[way])
    if way == "beside a scan":
        shop.environment["UNRELATED"] = URL
    assert_refused(shop, "would lack SHOP_MAIL_URL. ", "systemd")


@pytest.mark.parametrize("output", ["supervisor", "cron", "prometheus"])
def test_every_output_that_imports_the_application_is_checked(shop: Project, output: str) -> None:
    assert_refused(shop, "--env-file PATH", output)


def test_the_variables_of_libpq_count_only_with_postgresql(local: Project) -> None:
    local.environment["PGPASSWORD"] = "hunter2"
    local.ok("deploy", "systemd")
    assert_refused(local, "would lack PGPASSWORD. ", "systemd", "--user=app", POSTGRESQL)


@pytest.mark.parametrize(
    "code",
    [
        "import os, secrets, time\nKEY, START, PID = secrets.token_hex(), time.time(), os.getpid()",
        "import os\nENVIRONMENT, HOME, UNSET = dict(os.environ), os.environ.get('HOME'), os.getenv('SHOP_UNSET')",
        f"import os\nos.environ.setdefault('SHOP_MAIL_URL', {URL!r})\nURL = os.environ['SHOP_MAIL_URL']",
        "import flask, sqlalchemy\napp, engine = flask.Flask(__name__), sqlalchemy.create_engine('sqlite://')",
        "import fastapi, httpx\napp = fastapi.FastAPI()",
        "import subprocess\nsubprocess.run(['true'])",
    ],
    ids=["random values", "variables of the login", "loads its own variables", "flask", "fastapi", "runs a program"],
)
def test_an_application_that_needs_no_variable_is_not_refused(shop: Project, code: str) -> None:
    write_application(shop, code)
    shop.ok("deploy", "systemd")


def test_the_folder_for_bytecode_is_no_setting(shop: Project, tmp_path: Path) -> None:
    write_application(shop, "import msgspec")
    shop.environment["PYTHONPYCACHEPREFIX"] = str(tmp_path / "bytecode")
    shop.ok("deploy", "systemd")


def test_the_env_file_must_agree_with_the_command(shop: Project) -> None:
    words = ("systemd", "--env-file=shop.env")
    assert_refused(shop, "shop.env, which cannot be read", *words)
    for line in ("", f"SHOP_MAIL_URL={URL}.org"):
        (shop.folder / "shop.env").write_text(line)
        assert_refused(shop, "differ in SHOP_MAIL_URL. ", *words)
    del shop.environment["SHOP_MAIL_URL"]
    assert_refused(shop, "differ in SHOP_MAIL_URL. ", *words)


@pytest.mark.parametrize("output", ["systemd", "supervisor", "cron", "prometheus", "kubernetes"])
def test_a_line_that_only_a_shell_understands_is_refused(shop: Project, output: str) -> None:
    (shop.folder / "shop.env").write_text(f"SHOP_MAIL_URL={URL}\nexport KEY=hunter2\n")
    assert_refused(shop, "read shop.env differently. Line 2 begins with 'export'", output, "--env-file=shop.env")


def test_a_byte_order_mark_is_refused_only_where_systemd_reads_the_file(shop: Project) -> None:
    (shop.folder / "shop.env").write_text(f"\ufeffSHOP_MAIL_URL={URL}\r\n")
    shop.ok("deploy", "cron", "--env-file=shop.env")
    for output in ("systemd", "prometheus"):
        assert_refused(shop, "Line 1 (SHOP_MAIL_URL) follows a byte-order mark", output, "--env-file=shop.env")


def test_a_shell_that_has_kept_windows_line_ends_is_named_as_the_cause(shop: Project) -> None:
    (shop.folder / "shop.env").write_text(f"SHOP_MAIL_URL={URL}\r\n")
    shop.ok("deploy", "systemd", "--env-file=shop.env")
    shop.environment["SHOP_MAIL_URL"] += "\r"
    assert_refused(shop, "A shell misreads this file's Windows line ends", "systemd", "--env-file=shop.env")


def test_every_unit_requires_the_env_file_and_holds_no_secret(shop: Project) -> None:
    broker = shop.environment["POSTROOM_BROKER"] = "amqp://app:hunter2@127.0.0.1:1/shop"
    shop.environment["POSTROOM_ENVIRONMENT"] = "staging"
    (shop.folder / "shop.env").write_text(f"# Mail\nSHOP_MAIL_URL='{URL}'\nPOSTROOM_BROKER={broker}\n")
    units = shop.ok("deploy", "systemd", "--env-file=shop.env", "--user=app")
    assert "hunter2" not in units
    for line in (f"EnvironmentFile={shop.folder}/shop.env", "Environment=POSTROOM_ENVIRONMENT=staging"):
        assert units.count(f"\n{line}\n") == units.count("[Service]")


def test_a_worker_under_supervisord_gets_the_variables(shop: Project, supervisor: None) -> None:
    (shop.folder / "shop.env").write_text(f"\ufeffSHOP_MAIL_URL={URL}\r\n")
    printed = shop.ok("deploy", "supervisor", "--env-file=shop.env")
    (shop.folder / "seen").unlink()
    with Supervisord(printed) as supervisord:
        eventually(lambda: "consuming" in supervisord.log(), supervisord.log)
    assert (shop.folder / "seen").read_text() == URL


def test_cron_gets_the_variables_as_systemd_would_read_them(shop: Project) -> None:
    shop.environment["SHOP_MAIL_URL"] = value = 'a "b" $c\n#d'
    (shop.folder / "shop.env").write_text('SHOP_MAIL_URL="a \\"b\\" \\$c\n#d"\n#SHOP_MAIL_URL=old\n')
    printed = shop.ok("deploy", "cron", "--env-file=shop.env").replace("/var/lib/postroom-shop", str(shop.folder))
    (shop.folder / "seen").unlink()
    variables = dict(re.findall(r'^(\w+)="(.*)"$', printed, re.MULTILINE))
    (command,) = re.findall(r"(cd .* check queues .*)", printed)
    subprocess.run(["/bin/sh", "-c", command], env=variables, check=False)
    assert (shop.folder / "seen").read_text() == value


def test_no_pod_starts_without_the_variables(shop: Project) -> None:
    shop.environment["POSTROOM_ENVIRONMENT"] = "staging"
    printed = shop.ok("deploy", "kubernetes", POSTGRESQL)
    assert "hunter2" not in printed
    assert "#   SHOP_MAIL_URL: " in printed
    reference = {"secretKeyRef": {"name": "postroom-shop", "key": "SHOP_MAIL_URL"}}
    deployments = [each for each in yaml.safe_load_all(printed) if each["kind"] == "Deployment"]
    assert deployments
    for deployment in deployments:
        (container,) = deployment["spec"]["template"]["spec"]["containers"]
        assert container["envFrom"] == [{"secretRef": {"name": "postroom-shop"}}]
        assert {"name": "SHOP_MAIL_URL", "valueFrom": reference} in container["env"]
        assert {"name": "POSTROOM_ENVIRONMENT", "value": "staging"} in container["env"]


def test_djangos_settings_are_checked(local: Project) -> None:
    (local.folder / "manage.py").write_text(MANAGE)
    (local.folder / "shop" / "settings.py").write_text(DJANGO_SETTINGS)
    Path(local.folder, "shop.env").write_text(f"SHOP_MAIL_URL={URL}\n")

    def deploy(*flags: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "manage.py", "postroom", "deploy", "systemd", *flags]
        environment = {"PATH": os.defpath, "SHOP_MAIL_URL": URL}
        return subprocess.run(command, cwd=local.folder, env=environment, capture_output=True, text=True, check=False)

    assert "would lack SHOP_MAIL_URL. " in deploy().stderr
    accepted = deploy("--env-file=shop.env")
    assert "EnvironmentFile=" in accepted.stdout, accepted.stderr
