"""Commands work in pipelines: ``-`` is standard input or output, and a closed pipe is no error."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest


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
