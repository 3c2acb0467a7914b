"""A Django project as its developers and its operators use it: each test runs its commands."""

import configparser
import json
import shlex
import shutil
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import pytest

import postroom
from postroom.base.wire.message import Message, new_id
from postroom.brokers.connect import connect
from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT, eventually
from tests.django.sites import NOTHING, PROJECT, Site
from tests.django_projects.projects import GUESTS, pytest_options


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


@pytest.fixture
def migrated(site: Site, migrated_file: Path) -> Site:
    shutil.copy(migrated_file, site.data)
    return site


@pytest.mark.slow
def test_a_test_that_runs_alone_finds_workers_in_a_package(site: Site) -> None:
    which = "checks/check_fixture.py::test_the_transaction_counts_as_committed"
    result = site.python("-m", "pytest", *pytest_options(GUESTS), which)
    assert result.returncode == 0, result.stdout


@pytest.mark.slow
def test_the_projects_tests_pass_under_djangos_runner(site: Site) -> None:
    result = site.python("manage.py", "test", "-p", "check_testcase.py")
    assert result.returncode == 0, result.stderr
    assert "Ran 11 tests" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_the_eager_runner_makes_every_test_eager(site: Site, processes: int) -> None:
    # Django clones an SQLite file without its write-ahead log, so this test database is in memory.
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(site.data / "default.db")}
    site.env["PROJECT_DATABASES"] = json.dumps({"default": database})
    runner = "--testrunner=postroom.testing.django.EagerRunner"
    arguments = ["test", str(PROJECT), "-p", "check_eager.py", runner, f"--parallel={processes}"]
    result = site.python(str(PROJECT / "manage.py"), *arguments, cwd=site.data)  # Django leaves its clones there.
    assert result.returncode == 0, result.stderr
    assert "Ran 14 tests" in result.stderr


def test_process_queue_replaces_itself_and_ignores_the_current_folder(migrated: Site) -> None:
    """The current folder is not the project's: a module there hides neither Python's nor the project's."""
    (migrated.data / "email.py").write_text("1 / 0")
    migrated.env["PROJECT_CONN_MAX_AGE"] = "60"
    addresses = [f"{number}@x" for number in range(5)]
    lines = "".join(json.dumps({"email": address}) + "\n" for address in addresses)
    migrated.manage("postroom", "publish", "invites", lines=lines)
    migrated.manage("postroom", "publish", "visits", '"visitor"')
    manage = str(PROJECT / "manage.py")
    with migrated.running(sys.executable, manage, "process_queue", "--all", cwd=migrated.data) as process:
        eventually(lambda: migrated.guests() == [*((each, True) for each in addresses), ("visitor", False)])
        # It is no Django process any more: the consumer, which holds the connection alone.
        if sys.platform == "linux":
            assert b"-m\0postroom\0process_queue" in Path(f"/proc/{process.pid}/cmdline").read_bytes()
        connect(f"sqlite:///{migrated.data}/postroom.db").publish(
            "invites", [Message(new_id(), b"{}", {}, 1.0)], 0, 30
        )
        eventually(lambda: "run: manage.py postroom dead show invites" in (migrated.data / "log").read_text())


@pytest.mark.medium
@pytest.mark.parametrize("command", ["process_queue", "postroom process_queue"])
def test_process_queue_imports_the_models_once(site: Site, command: str) -> None:
    (site.data / "counted").mkdir()
    (site.data / "counted" / "__init__.py").touch()
    (site.data / "counted" / "models.py").write_text("print('imported', flush=True)")
    site.env |= {"PYTHONPATH": f"{site.data}:{site.env.get('PYTHONPATH', '')}", "PROJECT_APPS": "counted"}
    log = site.data / "log"
    with site.running(sys.executable, str(PROJECT / "manage.py"), *command.split(), "--queue=visits", cwd=site.data):
        eventually(lambda: "consuming visits" in log.read_text())
    assert log.read_text().splitlines().count("imported") == 1


def test_an_app_can_override_process_queue(site: Site) -> None:
    commands = site.data / "own" / "management" / "commands"
    commands.mkdir(parents=True)
    (commands / "process_queue.py").write_text(
        "from django.core.management import BaseCommand\n"
        "class Command(BaseCommand):\n    def handle(self, **options): return 'its own'\n"
    )
    (site.data / "own_first.py").write_text("INSTALLED_APPS = ['own', 'postroom.django']")
    result = site.python("-m", "django", "process_queue", "--settings=own_first", cwd=site.data)
    assert result.stdout == "its own\n", result.stderr


@pytest.mark.slow
def test_zulips_command_lines_beside_a_process_queue_of_its_own(site: Site) -> None:
    commands = site.data / "own" / "management" / "commands"
    commands.mkdir(parents=True)
    (commands / "process_queue.py").write_text("from django.core.management import BaseCommand as Command\n")
    (site.data / "own" / "workers.py").write_text(
        "from postroom import Worker, assign_queue\n"
        "@assign_queue('a')\n@assign_queue('b')\nclass Own(Worker):\n"
        "    def start(self): print('started', self.queue_name, self.worker_num, flush=True)\n"
        "    def consume(self, event): ...\n"
    )
    (site.data / "own_first.py").write_text(
        "INSTALLED_APPS = ['own', 'postroom.django']\nSECRET_KEY = 'x'\nPOSTROOM = {'BROKER': 'sqlite:///q.db'}\n"
    )
    site.env["DJANGO_SETTINGS_MODULE"] = "own_first"
    assert (
        " postroom worker --grace=25 --shared"
        in site.python("-m", "django", "postroom", "deploy", "supervisor", cwd=site.data).stdout
    )
    log = site.data / "log"
    for line, started in [
        ("--queue_name=a --worker_num 2 --skip-checks", ["started a 2"]),
        ("--multi_threaded a b", ["started a None", "started b None"]),
    ]:
        with site.running(
            sys.executable, "-m", "django", "postroom", "process_queue", *line.split(), cwd=site.data
        ) as consumer:
            eventually(lambda: all(each in log.read_text() for each in started))  # noqa: B023
            consumer.send_signal(signal.SIGUSR1)
            assert consumer.wait(TIMEOUT) == 0
    result = site.python("-m", "django", "purge_queue", "--all", "--yes", "--skip-checks", cwd=site.data)
    assert result.stdout == "0 jobs of a deleted\n0 jobs of b deleted\n", result.stderr


@pytest.mark.medium
def test_commands_are_named_as_they_are_typed_here(migrated: Site) -> None:
    """``postroom`` itself would not know of the project."""
    manage = str(PROJECT / "manage.py")
    assert "to resume: manage.py postroom resume invites" in migrated.manage("postroom", "pause", "invites")
    checked = migrated.python(manage, "postroom", "check", "consumers", "invites")
    assert "next: manage.py postroom resume invites" in checked.stdout
    assert "next step: manage.py postroom resume invites" in migrated.python(manage, "postroom", "doctor").stdout
    assert "Somebody paused the queue" in migrated.manage("postroom", "help", "paused")


@pytest.mark.medium
def test_postroom_without_manage_does_not_use_another_broker(site: Site) -> None:
    """The default one, to which a file may still belong that the project has left."""
    project = site.data / "project"
    shutil.copytree(PROJECT, project)
    forsaken = connect(f"sqlite:///{project}/postroom.db")
    forsaken.publish("invites", [Message(new_id(), b"{}", {}, 1.0)], 0, 30)
    elsewhere = {"PYTHONPATH": str(project), "POSTROOM_APP": "guests"}
    for words, cwd, env in (
        (["publish", "invites", "{}"], project, NOTHING),
        (["queues"], project, NOTHING),
        (["queues", "--app", "conf"], project, NOTHING),
        (["doctor", "--app", "guests"], project, NOTHING),
        (["process_queue", "--all", "--app", "guests.queues"], project, NOTHING),
        (["peek", "invites"], site.data, elsewhere),
    ):
        result = site.python("-m", "postroom", *words, cwd=cwd, env=env)
        assert result.returncode == 1
        assert f"type manage.py postroom {words[0]} with the same arguments, or name the broker" in result.stderr
        assert result.stderr.count("\n") == 1
    assert forsaken.figures("invites").ready == 1
    named = site.python("-m", "postroom", "queues", "--broker", "sqlite:///postroom.db", cwd=project)
    assert (named.returncode, named.stderr) == (0, "")
    (project / "beside.py").write_text("import postroom\npostroom.configure(broker='sqlite:///own.db')\n")
    beside = site.python("-m", "postroom", "queues", "--app", "beside", cwd=project)
    assert (beside.returncode, beside.stderr) == (0, ""), "an application of its own"


MANAGE = """
import json, os, sys
from . import variables

if __name__ == "__main__":
    os.environ["SITE"] = sys.argv.pop(1)
    os.environ["DJANGO_SETTINGS_MODULE"] = "conf.settings"
    sys.path.insert(0, os.environ["PARTS"])
    json.patched = "patched"
    from django.core.management import execute_from_command_line
    execute_from_command_line(sys.argv)
"""

SETTINGS = """
import json, os
from conf.settings import *
import asks_early
SEEN = [os.environ["SITE"], os.environ["VARIABLE"], json.patched, "{version}"]
INSTALLED_APPS = [*INSTALLED_APPS, "parted"]
"""

WORKERS = """
from django.conf import settings
from postroom import assign_queue

@assign_queue("parts")
def write(event: int) -> None:
    with open(settings.BASE_DIR / "parts.txt", "a") as file:
        file.write(" ".join([str(event), *settings.SEEN]) + "\\n")
"""


@pytest.mark.slow
def test_workers_have_all_that_manage_sets_up(site: Site) -> None:
    """It is a module of a package here, and takes an argument away. The current folder is not the project's."""
    files = {
        "shop/__init__.py": "",
        "shop/variables.py": "import os\nos.environ['VARIABLE'] = 'variable'\n",
        "shop/admin.py": MANAGE,
        "parts/own_settings.py": SETTINGS.format(version="one"),
        "parts/asks_early.py": "from django.conf import settings\nsettings.DEBUG\n",
        "parts/parted/__init__.py": "",
        "parts/parted/workers.py": WORKERS,
    }
    for name, text in files.items():
        (site.data / name).parent.mkdir(parents=True, exist_ok=True)
        (site.data / name).write_text(text)
    site.env |= {"PYTHONPATH": f"{site.data}:{PROJECT}", "PARTS": str(site.data / "parts")}
    admin = ["-m", "shop.admin", "staging"]

    def publish(number: int) -> None:
        result = site.python(*admin, "postroom", "publish", "parts", str(number), "--settings", "own_settings")
        assert result.returncode == 0, result.stderr

    def done() -> str:
        file = site.data / "parts.txt"
        return file.read_text() if file.exists() else ""

    publish(1)
    deploy = [sys.executable, *admin, "postroom", "deploy", "supervisor", *deploy_flags(site)]
    refused, accepted = (
        subprocess.run([*deploy, f"--settings={name}"], cwd=site.data, env=site.env, capture_output=True, text=True)
        for name in ("own_settings", "conf.settings")
    )
    assert "would not use the settings own_settings" in refused.stderr
    printed = accepted.stdout
    assert f" {shlex.join(deploy[:4])} postroom worker --grace=25 --shared\ndirectory={site.data}\n" in printed
    assert " --settings=conf.settings`" in printed
    command = [sys.executable, *admin, "process_queue", "--queue=parts", "--settings=own_settings"]
    with site.running(*command, cwd=site.data) as process:
        eventually(lambda: done() == "1 staging variable patched one\n")
        (site.data / "parts" / "own_settings.py").write_text(SETTINGS.format(version="two"))
        process.send_signal(signal.SIGHUP)
        eventually(lambda: "loaded the new code" in (site.data / "log").read_text())
        publish(2)
        eventually(lambda: done().endswith("2 staging variable patched two\n"))


ONE_FILE = """
import sys
from pathlib import Path
from django.conf import settings
from postroom import assign_queue

settings.configure(INSTALLED_APPS=["postroom.django"], POSTROOM={"BROKER": "sqlite:///queues.db"}, USE_TZ=True)

@assign_queue("parts")
def write(event: int) -> None:
    Path("parts.txt").write_text(str(event))

if __name__ == "__main__":
    from django.core.management import execute_from_command_line
    execute_from_command_line(sys.argv)
"""


@pytest.mark.slow
def test_run_works_for_a_project_in_one_file(site: Site) -> None:
    """``postroom run`` asks it what to run, and runs it."""
    (site.data / "one.py").write_text(ONE_FILE)
    assert site.python("one.py", "postroom", "publish", "parts", "7", cwd=site.data).returncode == 0
    parts = site.data / "parts.txt"
    with site.running(sys.executable, "one.py", "postroom", "run", cwd=site.data):
        eventually(lambda: parts.exists() and parts.read_text() == "7")


CONFIGURED = """
from pathlib import Path
import django
from django.conf import settings
from postroom import job

settings.configure(INSTALLED_APPS=["postroom.django"], USE_TZ=True)
django.setup()

@job
def write(text: str) -> None:
    Path("parts.txt").write_text(text)

if __name__ == "__main__":
    write.enqueue("7")
"""


@pytest.mark.slow
def test_a_worker_finds_the_queues_of_a_script_without_base_dir(site: Site) -> None:
    (site.data / "one.py").write_text(CONFIGURED)
    assert site.python("one.py", cwd=site.data).returncode == 0
    parts = site.data / "parts.txt"
    with site.running(sys.executable, "-m", "postroom", "worker", "--app", "one", cwd=site.data):
        eventually(lambda: parts.exists() and parts.read_text() == "7")


@pytest.mark.slow
def test_a_file_beside_an_installed_program_is_not_abandoned(site: Site) -> None:
    """A copy of the package stands for the installed one, in which earlier releases have created the file."""
    installed = site.data / "site-packages"
    shutil.copytree(Path(postroom.__file__).parent, installed / "postroom")
    (installed / "server.py").write_text("import one")
    (site.data / "one.py").write_text(CONFIGURED + "write.enqueue('8')")

    def run_module(*words: str) -> None:
        env = site.env | {"PYTHONPATH": str(installed)}
        done = subprocess.run([sys.executable, "-m", *words], cwd=site.data, env=env, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr

    run_module("postroom", "queues", "--app", "one")
    assert (site.data / "postroom.db").exists()
    (installed / "postroom.db").touch()
    run_module("server")
    assert (installed / "postroom.db").stat().st_size > 0


@pytest.mark.medium
def test_process_queue_runs_handlers_in_process(migrated: Site) -> None:
    migrated.manage("postroom", "publish", "invites", '{"email": "a@x"}')
    manage = str(PROJECT / "manage.py")
    with migrated.running(sys.executable, manage, "process_queue", "--all", "--in-process", cwd=migrated.data):
        eventually(lambda: migrated.guests() == [("a@x", True)])


@pytest.mark.slow
def test_forked_gunicorn_workers_can_publish(migrated: Site) -> None:
    (port,) = free_ports(1)
    gunicorn = [sys.executable, "-m", "gunicorn", "conf.wsgi", "--preload", "-w", "2", "-b", f"127.0.0.1:{port}"]
    # Published before the fork too: the parent's connection must not become the children's.
    preload = migrated.data / "gunicorn.conf.py"
    preload.write_text(
        "def when_ready(server):\n    from django.db import connection, transaction\n"
        "    from postroom import queue_json_publish\n    queue_json_publish('invites', {'email': 'parent'})\n"
        "    with transaction.atomic():\n        queue_json_publish('invites', {'email': 'by its relay'})\n"
        "    connection.close()\n"
    )

    def get(path: str) -> int:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", timeout=TIMEOUT) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as error:
            return error.code
        except urllib.error.URLError:
            return 0

    with migrated.running(*gunicorn, "-c", str(preload), cwd=PROJECT):
        eventually(lambda: get("nowhere") == 404)
        assert [get(f"invite/{number}@x") for number in range(6)] == [200] * 6
        assert [get(f"ainvite/{number}@y") for number in range(6)] == [200] * 6
        assert get("invite/a@x?fail") == 500
        eventually(lambda: migrated.ready("invites") == 14)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("POSTROOM = {'BROKR': 'x'}", "unknown key 'BROKR' of POSTROOM in settings; did you mean 'BROKER'"),
        ("POSTROOM = {'broker': 'x'}", "unknown key 'broker' of POSTROOM in settings; did you mean 'BROKER'"),
        ("POSTROOM = {'APP': 'x'}", "unknown key 'APP'"),
        ("POSTROOM = 'sqlite:///x'", "must be a dict"),
        ("INSTALLED_APPS = ['guests']", '"postroom.django" is not in INSTALLED_APPS'),
    ],
)
def test_wrong_settings_are_reported_in_one_line(site: Site, settings: str, message: str) -> None:
    (site.data / "wrong.py").write_text(f"from conf.settings import *\n{settings}\n")
    result = site.python(
        "-m",
        "postroom",
        "queues",
        "--app",
        "django",
        env={"DJANGO_SETTINGS_MODULE": "wrong", "PYTHONPATH": str(site.data)},
    )
    assert result.returncode == 1
    assert message in result.stderr
    assert result.stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("env", "message"),
    [
        ({}, "DJANGO_SETTINGS_MODULE is not set"),
        ({"DJANGO_SETTINGS_MODULE": "conf.setings"}, "'conf.setings', and there is no module 'conf.setings'"),
        ({"DJANGO_SETTINGS_MODULE": "konf.settings"}, "'konf.settings', and there is no module 'konf'"),
    ],
)
def test_missing_settings_are_reported_in_one_line(site: Site, env: dict[str, str], message: str) -> None:
    result = site.python("-m", "postroom", "queues", "--app", "django", env=env)
    assert result.returncode == 1
    assert message in result.stderr
    assert result.stderr.count("\n") == 1


@pytest.mark.medium
def test_without_the_app_nothing_is_published(site: Site) -> None:
    """Elsewhere than in POSTROOM, and whatever became of the transaction."""
    code = (
        "from django.conf import settings; settings.configure()\n"
        "import django; django.setup()\n"
        "from postroom import Queue, queue_json_publish\n"
        "queue_json_publish(Queue('invites'), 1)"
    )
    result = site.python("-c", code, cwd=site.data)
    assert '"postroom.django" is not in INSTALLED_APPS: add it' in result.stderr
    assert not (site.data / "postroom.db").exists()
    chosen = f"import postroom; postroom.configure(broker='memory://')\n{code}"
    assert site.python("-c", chosen, cwd=site.data).stderr == "", "who has told where the broker is may do without"


def test_what_a_test_has_left_is_not_published_after_it(site: Site) -> None:
    code = (
        "import django; django.setup()\n"
        "from django.test.utils import setup_test_environment, teardown_test_environment\n"
        "from postroom import queue_json_publish\n"
        "from postroom.errors import SettingsError\n"
        "def refused():\n"
        "    try: queue_json_publish('greetings', 'a@x')\n"
        "    except SettingsError: return True\n"
        "setup_test_environment(); first = refused(); teardown_test_environment()\n"
        "print(first, refused())"
    )
    assert site.python("-c", code, env={"DJANGO_SETTINGS_MODULE": "conf.settings"}).stdout == "True True\n"


@pytest.mark.medium
def test_relative_paths_start_at_base_dir_or_beside_the_settings_package(site: Site) -> None:
    (site.data / "package").mkdir()
    settings = site.data / "package" / "conf_without.py"
    settings.write_text("from conf.settings import *\ndel BASE_DIR\n")
    code = (
        "import django; django.setup()\n"
        "from postroom.core.runtime.runtime import settings\n"
        "print(settings().broker, settings().publish_timeout)"
    )
    with_base = site.python("-c", code, env={"DJANGO_SETTINGS_MODULE": "conf.settings"})
    assert with_base.stdout == f"sqlite:///{site.data}/postroom.db 10.0\n"
    without = site.python(
        "-c", code, env={"DJANGO_SETTINGS_MODULE": "package.conf_without", "PYTHONPATH": f"{site.data}:{PROJECT}"}
    )
    assert without.stdout == with_base.stdout


@pytest.mark.medium
def test_an_error_in_an_apps_queues_module_propagates(site: Site) -> None:
    (site.data / "broken").mkdir()
    (site.data / "broken" / "__init__.py").touch()
    (site.data / "broken" / "queues.py").write_text("import nothing_of_that_name\n")
    (site.data / "wrong.py").write_text("from conf.settings import *\nINSTALLED_APPS = [*INSTALLED_APPS, 'broken']\n")
    result = site.python(
        "-c",
        "import django; django.setup()",
        env={"DJANGO_SETTINGS_MODULE": "wrong", "PYTHONPATH": f"{site.data}:{PROJECT}"},
    )
    assert "No module named 'nothing_of_that_name'" in result.stderr


def deploy(site: Site, output: str) -> str:
    return site.manage("postroom", "deploy", output, *deploy_flags(site))


def deploy_flags(site: Site) -> list[str]:
    """Writes the variables that the project reads into a file, and returns the flags for a user and that file."""
    names = [name for name in site.env if name.startswith(("PROJECT_", "PARTS", "POSTROOM_TEST_"))]
    (site.data / "env").write_text("".join(f"{name}={site.env[name]}\n" for name in names))
    return ["--user=app", f"--env-file={site.data}/env"]


@pytest.mark.slow
def test_deploy_prints_the_projects_commands_and_paths(migrated: Site) -> None:
    printed = configparser.RawConfigParser()
    printed.read_string(deploy(migrated, "supervisor"))
    program = printed["program:postroom-project-shared"]
    command, folder = shlex.split(program["command"]), Path(program["directory"])
    assert command[-6:] == [
        sys.executable,
        str(PROJECT / "manage.py"),
        "postroom",
        "worker",
        "--grace=25",
        "--shared",
    ]
    assert folder == migrated.data
    assert program["environment"].startswith('DJANGO_SETTINGS_MODULE="conf.settings"')
    migrated.manage("postroom", "publish", "invites", '{"email": "a@x"}')
    with migrated.running(*command, cwd=folder):
        eventually(lambda: migrated.guests() == [("a@x", True)])
    assert f"ReadWritePaths=-{migrated.data}\n" in deploy(migrated, "systemd")
    assert f"{PROJECT / 'manage.py'} postroom check queues" in deploy(migrated, "cron")
    staging = migrated.data / "shop" / "settings" / "staging.py"
    staging.parent.mkdir(parents=True)
    staging.write_text("from conf.settings import *\n")
    migrated.env |= {"DJANGO_SETTINGS_MODULE": "shop.settings.staging", "PYTHONPATH": str(migrated.data)}
    assert "# Its place: /etc/cron.d/postroom-project-staging\n" in deploy(migrated, "cron")


def test_deploy_prints_no_login_of_the_projects_database(migrated: Site) -> None:
    login = {"USER": "app", "PASSWORD": "hunter2", "HOST": "127.0.0.1", "PORT": 1}
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", **login}
    (migrated.data / "own.py").write_text(f"from conf.settings import *\nDATABASES = {{'default': {database}}}\n")
    migrated.env |= {"DJANGO_SETTINGS_MODULE": "own", "PYTHONPATH": str(migrated.data), "POSTROOM_BROKER": "database"}
    printed = deploy(migrated, "systemd")
    assert "Environment=POSTROOM_BROKER=database\n" in printed
    assert "hunter2" not in printed


@pytest.mark.medium
def test_deploy_starts_the_server_for_mails_where_the_project_receives_them(migrated: Site) -> None:
    assert "mail_server" not in deploy(migrated, "systemd")
    migrated.env["PROJECT_APPS"] = "postroom.processors.inbound_mail"
    printed = configparser.RawConfigParser()
    printed.read_string(deploy(migrated, "supervisor"))
    command = shlex.split(printed["program:postroom-project-mail"]["command"])[-3:]
    assert command == [sys.executable, str(PROJECT / "manage.py"), "mail_server"]
    units = deploy(migrated, "systemd")
    assert f"ExecStart={shlex.join(command)}\n" in units
    assert "Wants=postroom-project-mail.service\n" in units


@pytest.mark.medium
def test_two_projects_with_the_same_settings_module_share_no_name(migrated: Site) -> None:
    """Many projects call their settings ``config.settings``."""
    library = migrated.data / "library"
    shutil.copytree(PROJECT, library, ignore=shutil.ignore_patterns("__pycache__"))
    for flags, name in (((), "library"), (("--name", "books"), "books")):
        words = ["postroom", "deploy", "supervisor", *flags, *deploy_flags(migrated)]
        printed = migrated.python(str(library / "manage.py"), *words, cwd=library)
        assert f"\n[group:postroom-{name}]\n" in printed.stdout, printed.stderr
    assert "\n[group:postroom-project]\n" in deploy(migrated, "supervisor")


ASK_FOR_A_CANCELLED_JOB = """
from django.db import connection
from postroom import cancel_event, event_status, queue_json_publish

job_id = queue_json_publish("visits", "visitor", delay=3600)
cancel_event("visits", job_id)
connection.ensure_connection()
driver = connection.connection
print(event_status("visits", job_id).phase, connection.connection is driver)
"""


@pytest.mark.medium
def test_the_status_of_a_cancelled_job_leaves_the_callers_connection_open(migrated: Site) -> None:
    assert migrated.manage("shell", "-c", ASK_FOR_A_CANCELLED_JOB).endswith("cancelled True\n")
