"""Commands work in pipelines: ``-`` is standard input or output, and a closed pipe is no error."""

import io
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from random import Random

import pytest

from postroom.cli.publish import _read_batches
from postroom.errors import PostroomError


def postroom(
    folder: Path, line: str, stdin: str = "", stdout: int = subprocess.PIPE
) -> subprocess.CompletedProcess[str]:
    (folder / "shop.py").write_text("from postroom import Queue\nreceipts = Queue('receipts')\n")
    env = {
        **os.environ,
        "POSTROOM_APP": "shop",
        "POSTROOM_BROKER": f"sqlite:///{folder}/postroom.db",
        "PYTHONUNBUFFERED": "",
    }
    command = [sys.executable, "-m", "postroom", *line.split()]
    return subprocess.run(command, cwd=folder, env=env, input=stdin, stdout=stdout, stderr=subprocess.PIPE, text=True)


@pytest.mark.medium
def test_a_dash_publishes_the_lines_of_standard_input(tmp_path: Path) -> None:
    published = postroom(tmp_path, "publish receipts -", '{"n": 1}\n{"n": 2}\n')
    assert published.returncode == 0, published.stderr
    lines = postroom(tmp_path, "peek receipts --json").stdout.splitlines()
    assert [json.loads(line)["payload"] for line in lines] == [{"n": 1}, {"n": 2}]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("encoding", "end", "cause"), [("utf-16", "\r\n", "not UTF-8"), ("utf-8", "\r", "line feed")]
)
def test_publish_says_why_it_cannot_read_its_input(tmp_path: Path, encoding: str, end: str, cause: str) -> None:
    command = [
        sys.executable,
        "-m",
        "postroom",
        "publish",
        "receipts",
        "--broker",
        f"sqlite:///{tmp_path}/postroom.db",
    ]
    postroom(tmp_path, "publish receipts {}")
    refused = subprocess.run(command, input=f"{{}}{end}{{}}{end}".encode(encoding), capture_output=True)
    assert refused.returncode == 1
    assert cause in refused.stderr.decode()
    assert "0 jobs enqueued" in refused.stderr.decode()


@pytest.mark.medium
def test_the_result_of_a_check_passes_through_a_pipe(tmp_path: Path) -> None:
    postroom(tmp_path, "publish receipts {}")
    written = postroom(tmp_path, "check consumers receipts --cron -")
    read = postroom(tmp_path, "check consumers --cron-read -", written.stdout)
    assert written.returncode == read.returncode == 2
    assert written.stdout.split("|")[1:] == ["2", "CRITICAL", read.stdout.replace("|", "/")]
    assert not (tmp_path / "-").exists()


@pytest.mark.medium
@pytest.mark.parametrize("line", ["--help", "--version", "help stuck", "peek --help", "publish receipts {}"])
def test_a_closed_pipe_ends_a_command_quietly(tmp_path: Path, line: str) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    try:
        result = postroom(tmp_path, line, stdout=writing)
    finally:
        os.close(writing)
    assert (result.returncode, result.stderr) == (128 + signal.SIGPIPE, "")


@pytest.mark.parametrize("seed", range(20))
def test_the_lines_of_the_input_do_not_depend_on_its_pieces(seed):
    dice = Random(seed)
    text = b"".join(dice.choices([b"{}", b"x" * 20, b" ", b"\n", b"\r", b"\r\n"], k=60))
    source = io.BytesIO(text)
    lines = [line for batch in _read_batches(lambda: source.read(dice.randint(1, 9))) for line in batch]
    assert lines == [(number, line) for number, line in enumerate(text.split(b"\n"), 1) if line.strip()]


def test_a_long_line_in_small_pieces_is_refused_quickly():
    """Searching the whole line again for each of its 16,384 pieces would take minutes."""
    started = time.process_time()
    with pytest.raises(PostroomError, match="line 1 is over"):
        list(_read_batches(lambda: b"x" * 1024))
    assert time.process_time() - started < 2


PRINTS = "import os\nprint('loading the shop')\nos.system('echo checking the shop')\n"
JOB = "from postroom import job\n@job\ndef mail() -> None: ...\n"


@pytest.mark.medium
@pytest.mark.parametrize("line", ["deploy kubernetes", "queues --json"])
@pytest.mark.parametrize("is_django", [False, True])
def test_what_the_application_prints_stays_out_of_the_output(tmp_path, line, is_django):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    (tmp_path / "shop/jobs.py").write_text(PRINTS + JOB)
    settings = "print('reading the shop')\nSECRET_KEY = 'x'\nINSTALLED_APPS = ['postroom.django', 'shop']\n"
    (tmp_path / "shop/settings.py").write_text(settings)
    (tmp_path / "manage.py").write_text("from django.core import management\nmanagement.execute_from_command_line()")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("POSTROOM", "PYTHONUN"))}
    environment["POSTROOM_BROKER"] = "postgresql://db/shop" if "deploy" in line else f"sqlite:///{tmp_path}/queues.db"
    command = ["-m", "postroom", *line.split(), "--app=shop"]
    if is_django:
        environment["DJANGO_SETTINGS_MODULE"] = "shop.settings"
        command = ["manage.py", "postroom", *line.split()]
    ended = subprocess.run([sys.executable, *command], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout
    assert "the shop" not in ended.stdout
    assert ended.stderr.count("the shop") == 2 + is_django


WITHOUT_PRIVILEGES = """
import ctypes, os, sys
if os.geteuid() == 0:
    ctypes.CDLL(None).prctl(24, 1, 0, 0, 0)  # Drops CAP_DAC_OVERRIDE, with which root may write any file.
os.execv(sys.executable, [sys.executable, "-m", "postroom", *sys.argv[1:]])
"""


@pytest.mark.medium
def test_a_file_that_is_only_readable_says_so(tmp_path):
    assert postroom(tmp_path, "publish receipts {}").returncode == 0
    for file in tmp_path.glob("postroom.db*"):
        file.chmod(0o555)
    command = [sys.executable, "-c", WITHOUT_PRIVILEGES, "publish", "receipts", "{}", "--app=shop"]
    command.append(f"--broker=sqlite:///{tmp_path}/postroom.db")
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert ended.returncode == 1
    assert "postroom.db cannot be written: give this user write access" in ended.stderr
