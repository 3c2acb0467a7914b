"""Tests Postroom as users install it: in a new environment.

The slow tests have the newest versions of its dependencies. All other tests use the versions in ``constraints.txt``.
"""

import fcntl
import importlib.metadata
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from postroom import __version__
from testbed.waiting import TIMEOUT, eventually
from testbed.written import whole_lines

ROOT = Path(__file__).resolve().parents[1]
NAME = f"postroom-{__version__}"
PINNED = ("--constraint", ROOT / "constraints.txt")

USE = ROOT / "tests/installed/use_extra.py"
USES = {
    "celery": ["celery_task"],
    "dashboard": ["dashboard"],
    "django": ["django_app", "bundled_app"],
    "encryption": ["secret"],
    "errors": ["sentry_transport", "source_maps"],
    "inbound-mail": ["mail_server"],
    "live": ["live_server"],
    "markdown": ["markdown"],
    "postgresql": ["job"],
    "push": ["push"],
    "reload": ["reload"],
    "sqlalchemy": ["async_session"],
}
"""The functions of ``USE`` that need each extra. Users' requirements name these extras, so none may be removed."""

SHOP = """
from postroom import Queue, assign_queue

letters = Queue("letters", str)

@assign_queue(letters)
def read(event: str) -> None:
    with open("read", "a") as file:
        print(len(event), file=file)
"""

PUBLISH = """
from postroom import queue_json_publish
from shop import letters

for size, count in {counts}.items():
    for _ in range(count):
        queue_json_publish(letters, "x" * size)
"""

COUNTS = {1: 200, 5_000: 200, 1_000_000: 5}
"""How many events, by the size of their payloads."""


def run(*command: str | Path, cwd: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    """Runs a command that cannot import from this checkout. The result's ``stdout`` includes its stderr."""
    environment = {**os.environ, "PYTHONPATH": "", **variables}
    return subprocess.run(
        command, cwd=cwd, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )


def run_with_index(*arguments: str | Path, cwd: Path) -> None:
    result = run(sys.executable, "-m", *arguments, cwd=cwd)
    if result.returncode and "connection broken by" in result.stdout and os.environ.get("CI") != "true":
        pytest.skip("THE INSTALLATION IS NOT TESTED: the package index cannot be reached")
    assert result.returncode == 0, result.stdout


def new_environment(folder: Path) -> Path:
    """Creates an empty environment, and returns its Python."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder / "venv"], check=True)
    return folder / "venv/bin/python"


def install(folder: Path, *arguments: str | Path) -> Path:
    """Installs into a new environment, and returns its Python."""
    python = new_environment(folder)
    run_with_index("pip", "--python", python, "install", "--no-compile", *arguments, cwd=folder)
    return python


def site_packages(python: Path) -> Path:
    (folder,) = python.parents[1].glob("lib/python*/site-packages")
    return folder


def link_requirement(text: str, source: Path, target: Path) -> None:
    """Links a package and all that it requires from one environment into another, which is much faster than pip."""
    wanted = Requirement(text)
    (package,) = importlib.metadata.distributions(name=wanted.name, path=[str(site_packages(source))])
    for name in {file.parts[0] for file in package.files} - {"..", "__pycache__"}:
        link = site_packages(target) / name
        if not link.is_symlink():
            link.symlink_to(site_packages(source) / name)
    for dependency in package.requires or ():
        marker = Requirement(dependency).marker
        if marker is None or any(marker.evaluate({"extra": extra}) for extra in wanted.extras or {""}):
            link_requirement(dependency, source, target)


@pytest.fixture(scope="module")
def tracked(tmp_path_factory: pytest.TempPathFactory) -> set[str]:
    """The files that Git tracks or would add. An empty repository lists them, so an exported tree works too."""
    empty = tmp_path_factory.mktemp("git")
    subprocess.run(["git", "init", "--quiet", "--bare", empty], check=True)
    command = ["git", "--git-dir", empty, "--work-tree", ROOT, "ls-files", "-z", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=ROOT, text=True).split("\0")
    return {name for name in names if (ROOT / name).is_file()}


@pytest.fixture(scope="module")
def wheel(tracked: set[str], pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel, which ``build`` makes from the sdist that it leaves in the same folder. The processes of xdist
    share one build."""
    folder = tmp_path_factory.getbasetemp()
    if hasattr(pytestconfig, "workerinput"):
        folder = folder.parent
    tree = folder / "tree"
    built = tree / f"dist/{NAME}-py3-none-any.whl"
    with (folder / "tree.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not built.exists():
            for name in tracked:
                (tree / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, tree / name)
            run_with_index("build", cwd=tree)
    return built


@pytest.fixture(scope="module")
def pinned_python(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Python of an environment with the extra ``django``."""
    return install(tmp_path_factory.mktemp("pinned"), f"{wheel}[django]", *PINNED)


@pytest.fixture(scope="module")
def newest_python(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Python of an environment with all extras, in their newest versions."""
    return install(tmp_path_factory.mktemp("newest"), f"{wheel}[{','.join(USES)}]", "aiosqlite")


@pytest.fixture(params=["pinned", pytest.param("newest", marks=pytest.mark.slow)])
def python(request: pytest.FixtureRequest) -> Path:
    return request.getfixturevalue(f"{request.param}_python")


@pytest.fixture(scope="module")
def bare_python(pinned_python: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Python of an environment without any extra."""
    python = new_environment(tmp_path_factory.mktemp("bare"))
    link_requirement("postroom", pinned_python, python)
    return python


@pytest.mark.slow
def test_the_wheel_and_the_sdist_pass_twine(wheel: Path) -> None:
    result = run(sys.executable, "-m", "twine", "check", "--strict", wheel, f"{NAME}.tar.gz", cwd=wheel.parent)
    assert result.returncode == 0, result.stdout


@pytest.mark.medium
def test_the_wheel_has_the_files_of_the_package_and_no_others(wheel: Path, tracked: set[str]) -> None:
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    assert f"{NAME}.dist-info/licenses/LICENSE" in names
    packed = {f"src/{name}" for name in names if not name.startswith(f"{NAME}.dist-info/")}
    assert packed == {name for name in tracked if name.startswith("src/")}


@pytest.mark.medium
def test_the_sdist_adds_only_what_builds_the_wheel(wheel: Path, tracked: set[str]) -> None:
    with tarfile.open(wheel.with_name(f"{NAME}.tar.gz")) as archive:
        names = {each.name.removeprefix(f"{NAME}/") for each in archive if each.isfile()}
    packed = {name for name in names if not name.startswith("src/postroom.egg-info/")}
    for_building = {"LICENSE", "MANIFEST.in", "PKG-INFO", "README.md", "pyproject.toml", "setup.cfg"}
    assert packed == {name for name in tracked if name.startswith("src/")} | for_building


@pytest.mark.slow
def test_the_command_the_doctor_and_the_dashboard_show_the_version(newest_python: Path, tmp_path: Path) -> None:
    command = newest_python.with_name("postroom")
    assert run(command, "--version", cwd=tmp_path).stdout == f"postroom {__version__}\n"
    assert f"Postroom {__version__}, Python" in run(command, "doctor", cwd=tmp_path).stdout
    assert f"<small>Postroom {__version__}</small>" in run(newest_python, USE, "dashboard", cwd=tmp_path).stdout


@pytest.mark.medium
def test_each_extra_for_users_is_tried_and_none_was_removed() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["optional-dependencies"]
    assert set(extras) == {*USES, "dev", "example", "peers", "test", "values"}


@pytest.mark.medium
@pytest.mark.parametrize(("extra", "use"), [(extra, use) for extra, uses in USES.items() for use in uses])
def test_a_missing_extra_is_named(
    extra: str, use: str, pinned_python: Path, bare_python: Path, tmp_path: Path
) -> None:
    broker = {"POSTROOM_BROKER": f"postgresql:///shop?host={tmp_path}"} if extra == "postgresql" else {}
    python = bare_python if extra in ("dashboard", "django") else pinned_python
    result = run(python, USE, use, cwd=tmp_path, **broker)
    assert result.returncode == 1, result.stdout
    assert f"pip install 'postroom[{extra}]'" in result.stdout.strip().splitlines()[-1], result.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    "extra", [pytest.param(extra, marks=[pytest.mark.postgres] if extra == "postgresql" else []) for extra in USES]
)
def test_an_extra_works_alone_with_the_newest_versions(
    extra: str, newest_python: Path, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    python = new_environment(tmp_path)
    link_requirement(f"postroom[{extra}]", newest_python, python)
    if extra == "sqlalchemy":  # The application chooses its database's driver.
        link_requirement("aiosqlite", newest_python, python)
    broker = {}
    if extra == "postgresql":
        server = request.getfixturevalue("postgres_server")
        server.create("installed")
        broker["POSTROOM_BROKER"] = server.address("installed")
    for use in USES[extra]:
        (tmp_path / use).mkdir()
        result = run(python, USE, use, cwd=tmp_path / use, **broker)
        assert result.returncode == 0, result.stdout


@pytest.mark.slow
@pytest.mark.parametrize("broker", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def test_events_of_all_sizes_are_published_and_consumed(
    broker: str, python: Path, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """It takes a second or two. When pika was made to read one byte at a time, it took minutes."""
    url = f"sqlite:///{tmp_path}/postroom.db" if broker == "sqlite" else request.getfixturevalue("rabbit_node").url
    (tmp_path / "shop.py").write_text(SHOP)
    environment = {**os.environ, "POSTROOM_BROKER": url, "POSTROOM_APP": "shop", "PYTHONPATH": "."}
    environment["POSTROOM_PUBLISH_TIMEOUT"] = "30"  # The first publish imports pika, which a busy machine delays.
    log = tmp_path / "log"
    with log.open("w") as output:
        consumer = subprocess.Popen(
            [python.with_name("postroom"), "process_queue", "--all"], cwd=tmp_path, env=environment, stderr=output
        )
    try:
        publish = [str(python), "-c", PUBLISH.format(counts=COUNTS)]
        subprocess.run(publish, cwd=tmp_path, env=environment, check=True, timeout=TIMEOUT)
        eventually(lambda: len(whole_lines(tmp_path / "read")) == sum(COUNTS.values()), log.read_text)
        consumer.send_signal(signal.SIGTERM)
        assert consumer.wait(TIMEOUT) == 0, log.read_text()
    finally:
        consumer.kill()
        consumer.wait()
    read = whole_lines(tmp_path / "read")
    assert {size: read.count(str(size)) for size in COUNTS} == COUNTS, log.read_text()
