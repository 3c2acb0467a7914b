"""Runs a configuration from ``postroom deploy`` in a private supervisord, for tests and soaks."""

import os
import shutil
import socket
import subprocess
import tempfile
from http.client import HTTPConnection
from pathlib import Path
from types import TracebackType
from typing import Any
from xmlrpc.client import ServerProxy, Transport

from testbed.waiting import TIMEOUT

MAIN_CONFIG = """
[supervisord]
logfile={folder}/supervisord.log
pidfile={folder}/supervisord.pid
nodaemon=true
[unix_http_server]
file={folder}/socket
[rpcinterface:supervisor]
supervisor.rpcinterface_factory = supervisor.rpcinterface:make_main_rpcinterface
[supervisorctl]
serverurl=unix://{folder}/socket
[include]
files={folder}/conf.d/*.conf
"""


class Supervisord:
    """Starts supervisord with the programs in ``config``, and stops it at the end of a ``with`` block. The logs are
    in ``folder``. ``environment`` holds extra variables for the programs."""

    def __init__(self, config: str, **environment: str) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="postroom-sv-"))  # A socket's path must be short.
        (self.folder / "conf.d").mkdir()
        (self.folder / "own.conf").write_text(MAIN_CONFIG.format(folder=self.folder))
        self.write_config(config)
        # supervisord uses the system's Python, and the programs must get their variables from the configuration.
        self._environment = {name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ} | environment
        self._process = subprocess.Popen(
            ["supervisord", "-c", str(self.folder / "own.conf")],
            env=self._environment,
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def children(self) -> list[int]:
        """Returns the process ids of all programs, including those that are starting or stopping."""
        pid = self._process.pid
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]

    def __enter__(self) -> Supervisord:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._process.terminate()
        self._process.wait(TIMEOUT)
        shutil.rmtree(self.folder)

    def write_config(self, config: str) -> None:
        """Writes the programs' configuration file, with the logs redirected to ``folder``."""
        local_config = config.replace("/var/log/supervisor/", f"{self.folder}/")
        (self.folder / "conf.d" / "postroom.conf").write_text(local_config)

    def control(self, *arguments: str) -> str:
        """Runs ``supervisorctl``, and returns its output."""
        result = subprocess.run(
            ["supervisorctl", "-c", str(self.folder / "own.conf"), *arguments],
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )
        return result.stdout + result.stderr

    def pids(self) -> dict[str, int]:
        """Returns the process ids of the running programs by name. It uses XML-RPC, which is cheaper than
        ``control``."""
        server = ServerProxy("http://localhost", transport=_UnixTransport(str(self.folder / "socket")))
        try:
            programs: Any = server.supervisor.getAllProcessInfo()
        except OSError:  # it has only just been started
            return {}
        return {program["name"]: program["pid"] for program in programs if program["statename"] == "RUNNING"}

    def log(self) -> str:
        """Returns the logs of supervisord and its programs."""
        return "".join(path.read_text(errors="replace") for path in sorted(self.folder.glob("*.log")))


class _UnixTransport(Transport):
    """An XML-RPC transport over a Unix socket."""

    def __init__(self, path: str) -> None:
        super().__init__()
        self._path = path

    def make_connection(self, host: Any) -> HTTPConnection:
        connection = HTTPConnection("localhost")
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(self._path)
        return connection
