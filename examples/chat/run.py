"""Starts the chat, as `make run` does: creates a database with demo data, and runs `manage.py postroom run`.

All its files are in a temporary folder, which is deleted at the end. With --keep it uses your folder and keeps it.
"""

import argparse
import ctypes
import math
import os
import re
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

HERE = Path(__file__).resolve().parent
STARTUP = 60.0  # seconds until the web server must answer

_stop_asked = False


class Failed(Exception):
    """The chat cannot start or has ended. The text says why."""


class Stopped(Exception):
    """The user has stopped the chat."""


def _end_with_parent() -> None:
    # Runs in the child before it starts its program. If this process is killed, the child gets a SIGTERM.
    set_parent_death_signal = 1
    ctypes.CDLL(None).prctl(set_parent_death_signal, signal.SIGTERM)


def main() -> int:
    """Returns the exit status: 0 after a stop, 1 after a failure."""
    options = _options()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _ask_to_stop)
    try:
        with _run_folder(options.keep) as folder:
            chat = _start(folder, options)
            try:
                _wait_for_web(chat, os.environ["CHAT_URL"])
                print(_welcome(folder), flush=True)
                for _ in _moments(chat, seconds=math.inf):
                    pass
            finally:
                chat.terminate()
                chat.wait()
    except Failed as failure:
        print(f"chat: {failure}", file=sys.stderr)
        return 1
    except Stopped:
        print("\nstopped", flush=True)
    return 0


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Starts the example chat.")
    parser.add_argument(
        "--broker",
        metavar="URL",
        help="sqlite:///FILE, amqp://user@host/vhost, or postgresql://user@host/database, which then has all data; by"
        " default a file in the data folder",
    )
    parser.add_argument("--secrets", metavar="FILE", help="the file with the broker's password")
    parser.add_argument(
        "--port", type=int, help="the web server's port; by default 8000, or a free one if that is taken"
    )
    parser.add_argument(
        "--smtp-delay",
        type=float,
        default=0.0,
        metavar="SECONDS",
        help="how long the mail server takes for each mail",
    )
    parser.add_argument(
        "--keep", type=Path, metavar="DIR", help="keep the data in this folder, and use it again next time"
    )
    return parser.parse_args()


def _ask_to_stop(number: int, frame: object) -> None:
    global _stop_asked
    _stop_asked = True


@contextmanager
def _run_folder(keep: Path | None) -> Iterator[Path]:
    if keep is not None:
        keep.mkdir(parents=True, exist_ok=True)
        yield keep.resolve()
        return
    folder = Path(tempfile.mkdtemp(prefix="chat-"))
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _start(folder: Path, options: argparse.Namespace) -> subprocess.Popen[bytes]:
    """Starts `postroom run` in its own process group, so that Ctrl-C reaches only this process, which then stops
    it."""
    os.environ.update(
        DJANGO_SETTINGS_MODULE="chat.settings",
        CHAT_DIR=str(folder),
        CHAT_URL=f"http://127.0.0.1:{_port(options.port, 8000)}/",
        CHAT_LIVE_PORT=str(_live_port(folder, 8001 if options.port is None else 0)),
        CHAT_LMTP_PORT=str(_free_port(0)),
        CHAT_SMTP_PORT=str(_free_port(0)),
        CHAT_SMTP_DELAY=str(options.smtp_delay),
    )
    if options.broker:
        variable = "CHAT_DATABASE" if options.broker.startswith("postgres") else "POSTROOM_BROKER"
        os.environ[variable] = options.broker
    if options.secrets:
        os.environ["POSTROOM_SECRETS"] = str(Path(options.secrets).resolve())
    _prepare(folder)
    return subprocess.Popen(
        [sys.executable, "manage.py", "postroom", "run", "--reload"],
        cwd=HERE,
        stdin=subprocess.DEVNULL,
        process_group=0,
        preexec_fn=_end_with_parent if sys.platform == "linux" else None,
    )


WELCOME = """
  The chat is at {url}
  Sign in as {email} with the password {password}

  Try: invite hundreds of people at once, and watch their mails go out under People.
       Guests who have not joined after {patience} get a reminder. See the flows that wait at {url}queues/flows/
       Open a second browser, as {friend} with the same password: what one writes, the other sees at once.
       Write @grace in a channel. If she does not have the chat open, she gets a mail after {wait}. Answer
       that in the mailbox, and the answer is in the channel.{faster}
       Read the mails, and follow their links, at {url}mailbox/
       Mails to addresses that begin with "bounce" are refused; with "busy" they are retried.
       As {email}, see who uses the chat at {url}activity/
       See all queues, and requeue what has failed, at {url}queues/
       Open {url}mistake/, which fails, or enter setTimeout(() => oops()) in the browser's console.
       Both are then at {url}errors/
       Open {url}slow/, and see at {url}slow-queries/ why it is slow.
       Change a job, in {jobs} for example, and save it: the new code runs at once.
       The queues: {manage} postroom queues

  The data is in {folder}. Ctrl-C stops everything.
"""


def _welcome(folder: Path) -> str:
    from django.conf import settings

    from teams.management.commands.seed_demo import EMAIL, FRIEND, PASSWORD

    wait = settings.PUSH_AFTER + settings.MAIL_AFTER
    faster = "\n       To see it at once, start the chat with CHAT_PUSH_AFTER=1 CHAT_MAIL_AFTER=9 make run"
    return WELCOME.format(
        url=os.environ["CHAT_URL"],
        email=EMAIL,
        friend=FRIEND,
        wait=_duration(wait),
        patience=_duration(settings.REMIND_AFTER),
        faster=faster if wait >= 120 else "",
        password=PASSWORD,
        folder=folder,
        manage=_manage_command(),
        jobs=_short(HERE / "teams" / "jobs.py"),
    )


def _manage_command() -> str:
    """The command that runs manage.py on this chat's data and broker, from another terminal. It shows no password."""
    names = ("CHAT_DIR", "CHAT_DATABASE", "POSTROOM_BROKER", "POSTROOM_SECRETS")
    variables = [f"{name}={shlex.quote(_without_password(os.environ[name]))}" for name in names if name in os.environ]
    paths = [str(_short(path)) for path in (Path(sys.executable), HERE / "manage.py")]
    return " ".join([*variables, shlex.join(paths)])


def _without_password(url: str) -> str:
    url = re.sub(r"(://[^:/@]*:).*@", r"\1PASSWORD@", url)
    return re.sub(r"password=[^&]*", "password=PASSWORD", url)


def _duration(seconds: float) -> str:
    return f"{seconds / 60:.0f} minutes" if seconds >= 120 else f"{seconds:g} seconds"


def _short(path: Path) -> Path:
    """The path relative to the current folder, if it is inside."""
    return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path


def _live_port(folder: Path, usual: int) -> int:
    """The port of the previous start if it is free, so that open tabs reconnect at once."""
    file = folder / "live_port"
    port = _port(None, int(file.read_text()) if file.exists() else usual)
    file.write_text(str(port))
    return port


def _port(wanted: int | None, usual: int) -> int:
    """The wanted port. By default the usual one, or a free one if that is taken."""
    for port in (wanted,) if wanted is not None else (usual, 0):
        try:
            return _free_port(port)
        except OSError:
            continue
    raise Failed(f"port {wanted} is taken; name another with --port")


def _free_port(port: int) -> int:
    """The port, or for 0 any free one. Raises OSError if it is taken."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind(("127.0.0.1", port))
        return int(probe.getsockname()[1])


def _prepare(folder: Path) -> None:
    """Creates the secret key and the database with demo data."""
    key = folder / "secret_key"
    if not key.exists():
        key.touch(mode=0o600)
        key.write_text(secrets.token_urlsafe(50))
    sys.path.insert(0, str(HERE))
    import django
    from django.core.management import call_command
    from django.db import connections

    django.setup()
    from teams.models import Team

    call_command("migrate", verbosity=0)
    is_empty = not Team.objects.exists()
    connections.close_all()
    # The demo data enqueues jobs, which a background thread writes to the folder after the commit. In this process
    # that thread could still create files while the folder is being deleted.
    if is_empty and subprocess.call([sys.executable, "manage.py", "seed_demo"], cwd=HERE, process_group=0) != 0:
        raise Failed("the demo data could not be created")


def _wait_for_web(chat: subprocess.Popen[bytes], url: str) -> None:
    host, _, port = url.strip("/").rpartition("/")[2].partition(":")
    for _ in _moments(chat):
        try:
            socket.create_connection((host, int(port)), timeout=1).close()
        except OSError:
            continue
        return
    raise Failed(f"the web server does not answer within {STARTUP:g} s")


def _moments(chat: subprocess.Popen[bytes], seconds: float = STARTUP) -> Iterator[None]:
    """Yields every 50 ms, for so many seconds. Raises Stopped if the user stops the chat, and Failed if it has
    ended."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        if _stop_asked:
            raise Stopped
        if chat.poll() is not None:
            raise Failed(f"postroom run ended with status {chat.returncode}")
        yield
        time.sleep(0.05)


if __name__ == "__main__":
    sys.exit(main())
