"""Tests Postroom as users install it: in a new environment.

The long form has the newest versions of its dependencies. All other tests use the versions in ``constraints.txt``.
"""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from testbed.waiting import PATIENCE, eventually
from testbed.written import whole_lines

ROOT = Path(__file__).resolve().parents[1]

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


@pytest.fixture(scope="module", params=["pinned", pytest.param("newest", marks=pytest.mark.slow)])
def python(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Python of an environment into which a copy of this tree was installed."""
    folder = tmp_path_factory.mktemp("installed")
    tree = folder / "postroom"
    shutil.copytree(ROOT / "src", tree / "src", ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tree)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder / "venv"], check=True)
    python = folder / "venv/bin/python"
    install = [sys.executable, "-m", "pip", "--python", str(python), "install", "--no-compile", f"{tree}[django]"]
    if request.param == "pinned":
        install += ["--constraint", str(ROOT / "constraints.txt")]
    ended = subprocess.run(install, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if "connection broken by" in ended.stdout and os.environ.get("CI") != "true":
        pytest.skip("THE INSTALLATION IS NOT TESTED: the package index cannot be reached")
    assert ended.returncode == 0, ended.stdout
    return python


@pytest.mark.parametrize("broker", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)])
def test_events_of_all_sizes_are_published_and_consumed(
    broker: str, python: Path, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """It takes a second or two. When pika was made to read one byte at a time, it took minutes."""
    url = f"sqlite:///{tmp_path}/postroom.db" if broker == "sqlite" else request.getfixturevalue("rabbit_node").url
    (tmp_path / "shop.py").write_text(SHOP)
    environment = {**os.environ, "POSTROOM_BROKER": url, "POSTROOM_APP": "shop", "PYTHONPATH": "."}
    log = tmp_path / "log"
    with log.open("w") as output:
        consumer = subprocess.Popen(
            [python.with_name("postroom"), "process_queue", "--all"], cwd=tmp_path, env=environment, stderr=output
        )
    try:
        publish = [str(python), "-c", PUBLISH.format(counts=COUNTS)]
        subprocess.run(publish, cwd=tmp_path, env=environment, check=True, timeout=PATIENCE)
        eventually(lambda: len(whole_lines(tmp_path / "read")) == sum(COUNTS.values()), log.read_text)
        consumer.send_signal(signal.SIGTERM)
        assert consumer.wait(PATIENCE) == 0, log.read_text()
    finally:
        consumer.kill()
        consumer.wait()
    read = whole_lines(tmp_path / "read")
    assert {size: read.count(str(size)) for size in COUNTS} == COUNTS, log.read_text()
