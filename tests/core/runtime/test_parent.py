"""A child process publishes where its parent does, or refuses."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from postroom.brokers.connect import connect
from testbed.waiting import TIMEOUT, eventually

WITH_PASSWORD = "postgresql://shop:made-up-password@127.0.0.1:1/shop"

SHOP = """
import json, multiprocessing, os, pathlib, subprocess, sys
from concurrent.futures import ProcessPoolExecutor
import postroom

HERE = pathlib.Path(__file__).parent
mails = postroom.Queue("mails")
{top}

def publish():
    try:
        postroom.queue_json_publish(mails, {{}})
    except Exception as error:
        return f"{{type(error).__name__}}: {{error}}"
    return "published"

def in_pool(method, initializer=None):
    with ProcessPoolExecutor(1, multiprocessing.get_context(method), initializer) as pool:
        return pool.submit(publish).result()

def in_subprocess(first="", **variables):
    code = f"import shop; {{first or 'pass'}}; print(shop.publish(), end='')"
    return subprocess.check_output([sys.executable, "-c", code], text=True, env=os.environ | variables)

def everywhere():
    os.chdir(HERE / "elsewhere")
    return [in_pool("fork"), in_pool("forkserver"), in_pool("spawn"), in_subprocess()]

@postroom.assign_queue("reports")
def report(event):
    (HERE / "partial").write_text(json.dumps(everywhere()))
    (HERE / "partial").rename(HERE / "outcomes")
"""

SETTINGS = """
import os
BASE_DIR = os.path.dirname(__file__)
SECRET_KEY = "made-up"
INSTALLED_APPS = ["postroom.django"]
POSTROOM = {settings!r}
"""


class Shop:
    def __init__(self, folder: Path) -> None:
        self.folder = folder.resolve()
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("POSTROOM_")}
        self.environment["PYTHONPATH"] = os.pathsep.join([str(folder), os.environ.get("PYTHONPATH", str(folder))])
        del self.environment["PYTEST_CURRENT_TEST"]  # it quotes the parameters
        (folder / "elsewhere").mkdir()
        self.write("")

    def write(self, top: str) -> None:
        (self.folder / "shop.py").write_text(SHOP.format(top=top))

    def use_django(self, **settings: str) -> None:
        (self.folder / "shop_settings.py").write_text(SETTINGS.format(settings=settings))
        self.environment["DJANGO_SETTINGS_MODULE"] = "shop_settings"

    def run(self, first: str, result: str) -> list[str]:
        code = f"import json, os, postroom, shop\n{first}\nprint(json.dumps({result}))"
        done = self.python("-c", code)
        assert done.returncode == 0, done.stderr
        return list(json.loads(done.stdout))

    def python(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, *words]
        return subprocess.run(
            command, cwd=self.folder, env=self.environment, text=True, capture_output=True, timeout=TIMEOUT
        )

    def in_executor(self, *flags: str) -> list[str]:
        postroom = ["-m", "postroom"]
        assert self.python(*postroom, "publish", "--app", "shop", *flags, "reports", "{}").returncode == 0
        command = [sys.executable, *postroom, "process_queue", "--app", "shop", *flags, "--all"]
        with subprocess.Popen(command, cwd=self.folder, env=self.environment) as consumer:
            try:
                eventually((self.folder / "outcomes").exists)
            finally:
                consumer.terminate()
        return list(json.loads((self.folder / "outcomes").read_text()))

    def mails(self) -> dict[str, int]:
        """The events in each SQLite file."""
        ready_by_file = {}
        for file in [*self.folder.glob("*.db"), *self.folder.glob("elsewhere/*.db")]:
            broker = connect(f"sqlite:///{file}")
            ready_by_file[str(file.relative_to(self.folder))] = broker.figures("mails").ready
            broker.close()
        return ready_by_file


@pytest.fixture
def shop(tmp_path: Path) -> Shop:
    return Shop(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("top", "flags", "file"),
    [
        ("", [], "postroom.db"),
        (
            "postroom.configure(broker='sqlite:///own.db', namespace='eu')",
            ["--broker", "sqlite:///flag.db"],
            "flag.eu.db",
        ),
    ],
)
def test_children_of_an_executor_use_its_broker(shop: Shop, top: str, flags: list[str], file: str) -> None:
    shop.write(top)
    assert shop.in_executor(*flags) == ["published"] * 4
    assert shop.mails() == {file: 4}


@pytest.mark.slow
def test_children_that_import_the_settings_use_them(shop: Shop) -> None:
    shop.write("postroom.configure(broker='sqlite:///own.db')")
    assert shop.run("", "shop.everywhere()") == ["published"] * 4
    assert shop.mails() == {"own.db": 4}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "file"), [("broker='sqlite:///own.db'", "own.db"), ("namespace='eu'", "postroom.eu.db")]
)
def test_children_that_miss_a_call_of_configure_refuse(shop: Shop, settings: str, file: str) -> None:
    forked, *others = shop.run(f"postroom.configure({settings})", "shop.everywhere()")
    assert forked == "published"
    for outcome in others:
        assert outcome.startswith("SettingsError: this process would use the broker sqlite:///")
        assert f"{shop.folder / file}. Call configure() as the parent does" in outcome
    assert shop.mails() == {file: 1}


@pytest.mark.medium
def test_a_pool_refuses_the_settings_that_its_parent_has_replaced(shop: Shop) -> None:
    shop.write("postroom.configure(broker='sqlite:///production.db')")
    [outcome] = shop.run("postroom.configure(broker='sqlite:///test.db')", "[shop.in_pool('spawn')]")
    assert "production.db, but the process that started it uses" in outcome
    assert shop.mails() == {}


@pytest.mark.slow
def test_a_child_with_settings_of_its_own_keeps_them(shop: Shop) -> None:
    children = """[
        shop.in_subprocess("shop.postroom.configure(broker='sqlite:///configured.db')"),
        shop.in_subprocess("shop.postroom.configure()"),
        shop.in_subprocess(POSTROOM_BROKER="sqlite:///variable.db"),
        shop.in_subprocess(POSTROOM_NAMESPACE="eu"),
        shop.in_subprocess(POSTROOM_APP="json"),
    ]"""
    assert shop.run("postroom.configure(broker='sqlite:///own.db')", children) == ["published"] * 5
    assert shop.mails() == {"configured.db": 1, "postroom.db": 2, "variable.db": 1, "postroom.eu.db": 1}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("first", "advice"),
    [
        (f"postroom.configure(broker={WITH_PASSWORD!r})", "Call configure()"),
        (
            f"postroom.core.runtime.runtime.override(broker={WITH_PASSWORD!r})",
            "set POSTROOM_BROKER instead of that flag",
        ),
    ],
)
def test_a_password_is_not_passed_on(shop: Shop, first: str, advice: str) -> None:
    outcome, environment = shop.run(first, "[shop.in_pool('spawn'), str(os.environ)]")
    assert advice in outcome
    assert "made-up-password" not in outcome + environment


@pytest.mark.slow
def test_children_of_django_refuse_until_they_set_it_up(shop: Shop) -> None:
    shop.use_django(BROKER="sqlite:///own.db")
    pools = "[shop.in_pool('forkserver'), shop.in_pool('forkserver', django.setup)]"
    without, with_setup = shop.run("import django; django.setup()", pools)
    assert "Call django.setup() first, as in ProcessPoolExecutor(initializer=django.setup)" in without
    assert with_setup == "published"
    assert shop.mails() == {"own.db": 1}


@pytest.mark.slow
def test_children_of_django_need_no_setup_for_the_same_file(shop: Shop) -> None:
    shop.use_django()
    assert shop.run("import django; django.setup()", "[shop.in_pool('spawn')]") == ["published"]
    assert shop.run("", "[shop.publish()]") == ["published"]
    assert shop.mails() == {"postroom.db": 2}


@pytest.mark.medium
@pytest.mark.parametrize("settings", [{"BROKER": WITH_PASSWORD}, {"BROKER": "database"}, {"NAMESPACE": "eu"}])
def test_a_script_that_has_not_set_up_django_refuses(shop: Shop, settings: dict[str, str]) -> None:
    shop.use_django(**settings)
    [outcome] = shop.run("", "[shop.publish()]")
    assert "but the Django project of shop_settings uses" in outcome
    assert "made-up-password" not in outcome
    assert shop.mails() == {}


@pytest.mark.medium
def test_the_settings_module_of_another_project_is_ignored(shop: Shop) -> None:
    shop.environment["DJANGO_SETTINGS_MODULE"] = "another.settings"
    assert shop.run("", "[shop.publish()]") == ["published"]


@pytest.mark.slow
def test_child_processes_of_a_test_cannot_publish(shop: Shop) -> None:
    shop.write("postroom.configure(broker='sqlite:///own.db')")
    (shop.folder / "test_shop.py").write_text(
        "import shop\n"
        "def test_children(postroom):\n"
        "    assert shop.publish() == 'published'\n"
        "    for outcome in shop.everywhere():\n"
        "        assert 'a child process of a test cannot enqueue' in outcome\n"
    )
    done = shop.python("-m", "pytest", "-q", "test_shop.py")
    assert done.returncode == 0, done.stdout
    assert shop.mails() == {}


def test_a_second_configure_drops_no_setting(shop: Shop) -> None:
    shop.write(
        f'postroom.configure(broker="{WITH_PASSWORD}", release="1")\n'
        f'postroom.configure(broker="{WITH_PASSWORD}", release="2", namespace="eu")\n'
        'postroom.configure(release="3")'
    )
    command = [sys.executable, "shop.py"]
    done = subprocess.run(command, cwd=shop.folder, env=shop.environment, capture_output=True, text=True, check=False)
    assert "of the earlier configure(), and lacks broker, namespace: give all settings in one place" in done.stderr
