"""Follows a page of the documentation: writes its files, runs its commands, and compares their output.

- ``python`` whose first line is ``# path.py``: a file, written into the page's folder; ``# Add to path.py``
  adds to one that is there. Any other ``python`` is a snippet: all snippets of a page are run together at its end.
  ``html`` that begins with ``<!-- path.html -->`` is a file too. ``# path, replace the existing line`` replaces the
  line of that file which assigns the same name as the block's last line.
- ``console``: after ``$`` a command; what follows is what it prints, ``…`` standing for anything. ``export`` and
  ``cd`` persist. Workers (except with ``--until-empty``) and ``relay`` run in the background, in terminals of their
  own. A block that does not begin with ``$`` is the next output of the latest background command; ``^C``
  interrupts it. ``postroom dashboard`` gets a free port, and is stopped when it has printed its link.
"""

import os
import pty
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT

from .pages import Block

_BACKGROUND_COMMAND = re.compile(
    r"\b(postroom worker|process_queue)\b(?!.* --until-empty)| relay\b(?! --create-tables)"
)
_DASHBOARD_ADDRESS = "127.0.0.1:8010"
_FILE = re.compile(r"(?:# |<!-- )(?P<adds>Add to )?(?P<path>[\w./-]+\.(?:py|html))(?: -->)?\n")
_REPLACEMENT = re.compile(r"# ([\w./-]+), replace the existing line\n")
_VARYING_OUTPUT = re.compile(
    r"^\d\d:\d\d:\d\d|\b01[0-9A-Z]{24}\b|(?<= in )[\d.]+(?= ms$)|(?<=sqlite:////)\S+(?=/)"
    r"|(?<=next in )[\d.]+(?= s)|(?<=passed in )[\d.]+s.*"
    r"|(?<=this worker has )\d+ cores?, [\d,]+",
    re.MULTILINE,
)
_READ_ONLY_COMMANDS = (
    "cat ",
    "grep ",
    "ls ",
    "postroom search ada",
    "postroom doctor",
    "postroom job",
    "postroom queues",
    "postroom schedule --app",
    "postroom dead list",
    "python manage.py postroom check",
    "python manage.py postroom queues",
)
"""These commands change nothing, so they are repeated until their output shows the work of a background command."""


class Story:
    """Runs the examples of one page in ``folder``."""

    def __init__(self, folder: Path, **environment: str) -> None:
        self._home = self._folder = folder
        base_environment = {
            key: value for key, value in os.environ.items() if not key.startswith(("POSTROOM", "DJANGO"))
        }
        bin_folder = str(Path(sys.executable).parent)
        self._environment = {
            **base_environment,
            "PATH": f"{bin_folder}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": os.pathsep.join([".", *filter(None, [os.environ.get("PYTHONPATH")])]),
            "PYTEST_ADDOPTS": "-p no:cacheprovider -p no:hypothesispytest",
            **environment,
        }
        self._snippets: list[str] = []
        self._background: list[Background] = []

    def run(self, blocks: list[Block]) -> None:
        """Runs the blocks in order. A failure names the line of its block."""
        try:
            for block in blocks:
                try:
                    self._run_block(block)
                except AssertionError as error:
                    raise AssertionError(f"the block at line {block.line}: {error}") from error
            self._run_snippets()
        finally:
            for background in self._background:
                background.end()

    def _run_block(self, block: Block) -> None:
        if not block.run:
            return
        if replacement := _REPLACEMENT.match(block.text):
            self._replace_line(replacement[1], block.text[replacement.end() :])
        elif block.language == "python":
            file_comment = _FILE.match(block.text)
            if file_comment is None:
                self._snippets.append(block.text)
            else:
                self._write(file_comment["path"], block.text, at_end=bool(file_comment["adds"]))
        elif block.language == "html" and (page := _FILE.match(block.text)):
            self._write(page["path"], block.text, at_end=bool(page["adds"]))
        elif block.language == "console":
            self._run_console(block.text)

    def _write(self, path: str, text: str, *, at_end: bool) -> None:
        file = self._folder / path
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("a" if at_end else "w", encoding="utf-8") as stream:
            stream.write(text)
        # Python would keep the old bytecode if the file has the same size and was written within the same second.
        shutil.rmtree(file.parent / "__pycache__", ignore_errors=True)

    def _replace_line(self, path: str, lines: str) -> None:
        variable = lines.splitlines()[-1].partition(" = ")[0]
        old_text = (self._folder / path).read_text("utf-8")
        new_text, count = re.subn(rf"(?m)^{re.escape(variable)} = .*\n", lambda _: lines, old_text)
        assert count == 1, f"{path} assigns {variable} {count} times"
        self._write(path, new_text, at_end=False)

    def _run_console(self, text: str) -> None:
        background_output, *steps = re.split(r"^\$ ", text, flags=re.MULTILINE)
        if background_output:
            self._expect_from_background(background_output)
        for step in steps:
            command, _, expected = step.partition("\n")
            if command.startswith("export "):
                key, _, value = command.removeprefix("export ").partition("=")
                self._environment[key] = value
            elif command.startswith("cd "):
                self._folder = (self._folder / command.removeprefix("cd ")).resolve()
            elif command.startswith("postroom dashboard"):
                self._run_dashboard(command, expected)
            elif _BACKGROUND_COMMAND.search(command):
                self._background.append(Background(command, self._folder, self._environment))
                if expected:
                    self._expect_from_background(expected)
            else:
                self._run_command(command, expected)

    def _run_dashboard(self, command: str, expected: str) -> None:
        (port,) = free_ports(1)
        address = f"127.0.0.1:{port}"
        dashboard = Background(f"{command} --listen {address}", self._folder, self._environment)
        try:
            dashboard.expect(expected.replace(_DASHBOARD_ADDRESS, address))
        finally:
            dashboard.end()

    def _run_command(self, command: str, expected: str) -> None:
        if command == "python manage.py test":
            command += " --verbosity 0"  # Pages show the result, without the lines about the test database.
        deadline = time.monotonic() + TIMEOUT
        while True:
            result = subprocess.run(
                ["bash", "-c", command],
                cwd=self._folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=TIMEOUT,
            )
            is_match = not expected or re.fullmatch(pattern(expected), strip_output(result.stdout)) is not None
            if is_match or not command.startswith(_READ_ONLY_COMMANDS) or time.monotonic() > deadline:
                break
            time.sleep(0.1)
        assert result.returncode == 0, f"`{command}` ended with {result.returncode}:\n{result.stdout}"
        assert is_match, f"`{command}` printed\n{result.stdout}\nand not\n{expected}"

    def _expect_from_background(self, expected: str) -> None:
        assert self._background, f"nothing runs that could print {expected!r}"
        self._background[-1].expect(expected)

    def _run_snippets(self) -> None:
        if not self._snippets:
            return
        (self._home / "snippets.py").write_text("\n".join(self._snippets), "utf-8")
        environment = {"POSTROOM_BROKER": "memory://", **self._environment}
        result = subprocess.run(
            [sys.executable, "snippets.py"],
            cwd=self._home,
            env=environment,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
        )
        assert result.returncode == 0, f"the page's snippets, run together:\n{result.stdout}{result.stderr}"


class Background:
    """A long-running command on its own pseudo-terminal."""

    def __init__(self, command: str, folder: Path, environment: dict[str, str]) -> None:
        terminal, child_terminal = pty.openpty()
        self._process = subprocess.Popen(
            ["bash", "-c", f"exec {command}"],
            cwd=folder,
            env=environment,
            stdin=child_terminal,
            stdout=child_terminal,
            stderr=child_terminal,
            start_new_session=True,
        )
        os.close(child_terminal)
        self._terminal = terminal
        self._output = ""
        self._offset = 0
        self._output_changed = threading.Condition()
        threading.Thread(target=self._read, daemon=True).start()

    @property
    def ended(self) -> bool:
        """Whether the process has exited."""
        return self._process.poll() is not None

    def expect(self, expected: str) -> None:
        """Waits for this output. If it contains ``^C``, sends SIGINT and asserts that the exit status is 0."""
        text, interrupt, _ = expected.partition("^C")
        if text.strip():
            self._await(re.compile(pattern(text), re.MULTILINE), text)
        if interrupt:
            os.killpg(self._process.pid, signal.SIGINT)
            status = self._process.wait(TIMEOUT)
            assert status == 0, f"it ended with {status}:\n{self._output}"

    def end(self) -> None:
        """Sends SIGTERM if the process is still running, and asserts that it then exits with status 0."""
        if not self.ended:
            self._process.terminate()
            try:
                assert self._process.wait(TIMEOUT) == 0, self._output
            except subprocess.TimeoutExpired:
                self._process.kill()
                raise

    def _await(self, regex: re.Pattern[str], text: str) -> None:
        deadline = time.monotonic() + TIMEOUT
        with self._output_changed:
            while (match := regex.search(strip_output(self._output), self._offset)) is None:
                remaining_seconds = deadline - time.monotonic()
                assert remaining_seconds > 0, f"it printed\n{self._output[self._offset :]}\nand not\n{text}"
                self._output_changed.wait(min(remaining_seconds, 1.0))
            self._offset = match.end()

    def _read(self) -> None:
        while True:
            try:
                data = os.read(self._terminal, 65536)
            except OSError:  # on Linux: the other end is closed
                data = b""
            if not data:
                os.close(self._terminal)
                return
            with self._output_changed:
                self._output += data.decode("utf-8", "replace").replace("\r\n", "\n")
                self._output_changed.notify_all()


def strip_output(output: str) -> str:
    """Returns the output without trailing spaces and without surrounding blank lines."""
    return re.sub(r"[ \t]+$", "", output, flags=re.MULTILINE).strip("\n")


def pattern(expected: str) -> str:
    """Returns a regular expression for the output that a page shows.

    ``…`` matches any text within a line, or any lines if it stands alone. Runs of spaces, times of day, ids,
    durations and the folder of the broker's file may differ, so that a page can show real output.
    """
    lines, any_lines = [], r"(?:.*\n)*?.*"
    for line in _VARYING_OUTPUT.sub("…", strip_output(expected)).splitlines():
        if line.strip() == "…":
            lines.append(any_lines)
        else:
            lines.append(re.sub(r"(?:\\ )+", " +", re.escape(line)).replace("…", ".*?"))
    # Lines of other processes may come earlier or later, so there may be none between two that the page shows.
    return r"\n".join(lines).replace(rf"\n{any_lines}\n", r"\n(?:.*\n)*?")
