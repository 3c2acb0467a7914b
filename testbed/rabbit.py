"""A private RabbitMQ node in a temporary folder, for tests and benchmarks.

    with RabbitNode() as node:
        connect(node.url)
        node.kill()       # as kill -9, the data stays
        node.start()

Everything listens on loopback, on free ports of its own. When the process that made the node dies, however it
dies, a watchdog kills the node and removes its folder.

The server is this machine's own, or, with POSTROOM_TEST_BROKER in the environment, that of the Debian in the folder
it names (``testbed/build_broker.sh`` makes them; only root can run them).
"""

import base64
import contextlib
import itertools
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import TracebackType
from typing import Any

from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT

PROGRAMS = "/usr/lib/rabbitmq/bin"  # the wrappers in sbin change user and ignore our folder
DEBIAN = os.environ.get("POSTROOM_TEST_BROKER")
COOKIE = "POSTROOMTESTS"
PLUGINS = ("rabbitmq_prelaunch-", "rabbitmq_management", "rabbitmq_web_dispatch-")

# Reads until its standard input closes, which it does when the process that holds the other end is gone.
WATCHDOG = """
trap '' INT TERM HUP
cat >/dev/null
for pid in $(cat "$1/pids"); do kill -9 "-$pid"; done
sleep 0.2
rm -rf "$1"
"""

# Its programs and their configuration take the place of the machine's, all other paths stay what they are: in a mount
# namespace that ends with the process.
INSIDE = """
mount --bind "$0/etc" /etc
mount --bind "$0/usr" /usr
exec "$@"
"""


def installed() -> bool:
    """Whether there is the server that is asked for."""
    return Path(f"{DEBIAN or ''}{PROGRAMS}/rabbitmq-server").exists()


def command(program: str, *arguments: str) -> list[str]:
    """What starts a program of the server's installation: the process becomes it."""
    if DEBIAN is None:
        return [program, *arguments]
    root = str(Path(DEBIAN).resolve())
    return ["unshare", "--mount", "--propagation", "private", "sh", "-ec", INSIDE, root, program, *arguments]


def _own_ports() -> list[int]:
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    ports = range(15_000 + worker, 32_000, workers)
    return random.SystemRandom().sample(ports, len(ports))


_PORTS = itertools.cycle(_own_ports())


def free_ports(count: int) -> list[int]:
    """Ports of 127.0.0.1 that nobody listens on at this moment. They are none of those that the system gives to
    connections, one of which could have it when a server wants it, or wants it again.

    Each process of xdist has its own share of the ports, and hands out none twice: a server may not listen yet, or be
    down for a while."""
    found: list[int] = []
    while len(found) < count:
        port = next(_PORTS)
        with socket.socket() as trying, contextlib.suppress(OSError):
            trying.bind(("127.0.0.1", port))
            found.append(port)
    return found


class RabbitNode:
    """One broker. It is not started until ``start``; ``url`` is fixed from the beginning.

    ``config``: further lines of rabbitmq.conf. ``management``: with the management plugin, at ``management_url``,
    its samples taken twice a second. ``epmd_port``: of the port mapper that it shares with the other nodes of a
    cluster. The login is RabbitMQ's default (guest, on loopback).
    """

    def __init__(self, config: str = "", management: bool = False, epmd_port: int | None = None) -> None:
        self.port, self._dist_port, own_epmd_port, management_port = free_ports(4)
        self._epmd_port = epmd_port or own_epmd_port
        self.management_url = f"http://127.0.0.1:{management_port}"
        self.folder = Path(tempfile.mkdtemp(prefix="postroom-rabbit-"))
        self.name = f"t{self.port}@localhost"
        self.url = f"amqp://guest:guest@127.0.0.1:{self.port}/%2F"
        self._server: subprocess.Popen[bytes] | None = None
        self._epmd: subprocess.Popen[bytes] | None = None
        if management:
            config += (
                f"management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {management_port}\n"
                "collect_statistics_interval = 500\n"
            )
        self._write_files(config, ["rabbitmq_management"] if management else [])
        self._environment = self._make_environment()
        self._watchdog = subprocess.Popen(
            ["sh", "-c", WATCHDOG, "watchdog", str(self.folder)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def __enter__(self) -> "RabbitNode":
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.destroy()

    def start(self, timeout: float = STARTUP_TIMEOUT) -> None:
        """Starts the node, with the data of its last run, and waits until it speaks AMQP."""
        assert self._server is None, "already started"
        if self._epmd is None:
            # A port mapper of our own: one that the node started would outlive it. Where another node's is there
            # already, this one ends at once.
            self._epmd = self._spawn("epmd", "-port", str(self._epmd_port), "-address", "127.0.0.1")
        self._server = self._spawn(f"{PROGRAMS}/rabbitmq-server")
        deadline = time.monotonic() + timeout
        ends = 0  # it may end at once: another program has had one of its ports for a moment
        while not self._speaks_amqp():
            if self._server.poll() is not None and ends < 3:
                ends += 1
                self._server = self._spawn(f"{PROGRAMS}/rabbitmq-server")
            elif self._server.poll() is not None or time.monotonic() > deadline:
                self.kill()
                raise RuntimeError(f"rabbitmq-server did not start:\n{self.log()[-3000:]}")
            time.sleep(0.1)

    def stop(self, timeout: float = TIMEOUT) -> None:
        """Stops the node as an administrator would; the data stays."""
        if self._server is None:
            return
        self._server.send_signal(signal.SIGTERM)
        try:
            self._server.wait(timeout)
        except subprocess.TimeoutExpired:
            self.kill()
        self._forget_server()

    def kill(self) -> None:
        """SIGKILL: no goodbye. The data stays. But if a test has declared something without Postroom in the last two
        seconds, the server may have forgotten it, or left it without a leader."""
        if self._server is None:
            return
        kill_group(self._server)
        self._forget_server()

    def restart(self) -> None:
        """``stop``, ``start``."""
        self.stop()
        self.start()

    def freeze(self) -> None:
        """SIGSTOP: the sockets stay open and nobody answers."""
        assert self._server is not None
        self._server.send_signal(signal.SIGSTOP)
        os.waitpid(self._server.pid, os.WUNTRACED)  # until all its threads have stopped

    def thaw(self) -> None:
        """Ends ``freeze``."""
        assert self._server is not None
        self._server.send_signal(signal.SIGCONT)

    def destroy(self) -> None:
        """Kills the node and removes its folder. The object is of no use afterwards."""
        self.kill()
        if self._epmd is not None:
            kill_group(self._epmd)
            self._epmd = None
        shutil.rmtree(self.folder, ignore_errors=True)
        assert self._watchdog.stdin is not None
        self._watchdog.stdin.close()
        self._watchdog.wait()

    def evaluate(self, expression: str) -> str:
        """What the node makes of this Erlang, as Erlang writes it. It takes milliseconds; ``control``, which starts
        an Erlang of its own, is for what this cannot do."""
        done = subprocess.run(
            # With a name of its own: the node refuses a client while it believes another of that name to be there.
            command("erl_call", "-h", f"call{uuid.uuid4().hex}", "-sname", self.name, "-c", COOKIE, "-e"),
            input=f"{expression}.\n",
            env=self._environment,
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
        )
        assert done.stdout.startswith("{ok, "), done.stdout + done.stderr
        return done.stdout[len("{ok, ") : -1]

    def manage(self, path: str) -> Any:
        """What the management plugin's API tells at this path."""
        login = base64.b64encode(b"guest:guest").decode()
        asked = urllib.request.Request(
            f"{self.management_url}/api/{path}", headers={"Authorization": f"Basic {login}"}
        )
        with urllib.request.urlopen(asked, timeout=TIMEOUT) as answer:
            return json.load(answer)

    def client_properties(self) -> str:
        """Those of all connections, as Erlang writes them."""
        every = "rabbit_networking:connection_info_all([client_properties])"
        return self.evaluate(f'lists:flatten(io_lib:format("~0tp", [{every}]))').replace('\\"', '"')

    def set_memory(self, most: str) -> None:
        """Sets RabbitMQ's limit of memory: a share as 0.6, or {absolute, 1000000}, which is an alarm at once."""
        self.evaluate(f"ok = vm_memory_monitor:set_vm_memory_high_watermark({most})")

    def set_policy(self, queue: str, key: str, value: int | str, apply_to: str = "queues", **also: int) -> None:
        """Sets a policy for one queue (or exchange), which is named as the queue."""
        definition = json.dumps({key: value, **also}).replace('"', '\\"')
        self.evaluate(
            f'ok = rabbit_policy:parse_set(<<"/">>, <<"{queue}">>, <<"^{queue}$">>, <<"{definition}">>, 0,'
            f' <<"{apply_to}">>, <<"tests">>)'
        )

    def clear_policy(self, queue: str) -> None:
        """Ends ``set_policy``."""
        self.evaluate(f'ok = rabbit_policy:delete(<<"/">>, <<"{queue}">>, <<"tests">>)')

    def add_user(self, user: str, password: str) -> None:
        """Makes an account that may do nothing."""
        self.evaluate(f'ok = rabbit_auth_backend_internal:add_user(<<"{user}">>, <<"{password}">>, <<"tests">>)')

    def set_permissions(self, vhost: str, user: str, *patterns: str) -> None:
        """Says what the account may configure, write and read in the virtual host, as three regular expressions."""
        words = ", ".join('<<"{}">>'.format(word.replace("\\", "\\\\")) for word in (user, vhost, *patterns, "tests"))
        self.evaluate(f"ok = rabbit_auth_backend_internal:set_permissions({words})")

    def add_vhost(self, vhost: str) -> str:
        """Makes a virtual host, in which the default login may do everything; its URL."""
        self.evaluate(f'ok = rabbit_vhost:add(<<"{vhost}">>, <<"tests">>)')
        self.set_permissions(vhost, "guest", ".*", ".*", ".*")
        return self.url.replace("%2F", vhost)

    def delete_vhost(self, vhost: str) -> None:
        """Ends ``add_vhost``, with all that is in it."""
        self.wait_for_declarations()
        self.evaluate(f'ok = rabbit_vhost:delete(<<"{vhost}">>, <<"tests">>)')

    def reset(self) -> None:
        """Deletes all virtual hosts with their queues, policies and connections, and creates an empty default one."""
        if self._server is None:
            self.start()
        self._server.send_signal(signal.SIGCONT)  # a failed test may have left it frozen
        self.wait_for_declarations()
        delete_all = '[ok = rabbit_vhost:delete(Name, <<"tests">>) || Name <- rabbit_vhost:list_names()], ok'
        try:
            self.evaluate(delete_all)
        except AssertionError as error:
            if "rabbit_fifo_dlx_sup" not in str(error):
                raise
            self.restart()  # RabbitMQ 3.10 has lost its supervisor of dead-letter workers, and never replaces it.
            self.evaluate(delete_all)
        self.add_vhost("/")
        self.evaluate("catch mnesia:sync_log(), ok")  # the next test may kill the node at once

    def wait_for_declarations(self) -> None:
        """Waits until each channel has finished its current method, which it does even if its client was killed.

        Call this before deleting the queues of a killed program. If a queue is deleted during its declaration,
        RabbitMQ 3.10 can lose its supervisor of dead-letter workers, and later tests on the node fail."""
        self.evaluate("[catch gen_server:call(Channel, flush, 10000) || Channel <- rabbit_channel:list_local()], ok")

    def control(self, *arguments: str) -> str:
        """``rabbitmqctl ARGUMENTS``, which takes about a second, and on a busy machine many; its output."""
        done = subprocess.run(
            command(f"{PROGRAMS}/rabbitmqctl", "-q", "-n", self.name, *arguments),
            env=self._environment,
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=STARTUP_TIMEOUT,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def configure(self, config: str) -> None:
        """Further lines of rabbitmq.conf, before the start."""
        with (self.folder / "rabbitmq.conf").open("a") as file:
            file.write(config)

    def log(self) -> str:
        """What the node has logged, over all its runs."""
        return "".join(path.read_text(errors="replace") for path in sorted(self.folder.glob("log/*.log")))

    def errors(self) -> str:
        """The log without the errors that only close a channel, such as the question for a missing queue."""
        routine = ("Channel error on connection", "caused a channel exception")
        return "".join(line for line in self.log().splitlines(True) if not any(each in line for each in routine))

    def _write_files(self, config: str, plugins: list[str]) -> None:
        cookie = self.folder / ".erlang.cookie"
        cookie.write_text(COOKIE)
        cookie.chmod(0o400)
        (self.folder / "enabled_plugins").write_text(f"[{','.join(plugins)}].\n")
        (self.folder / "env.conf").write_text(f"RABBITMQ_HOME={_home(self.folder)}\n")
        (self.folder / "pids").write_text("")
        # An event that is due while the server starts may come after this time, which is three minutes by default.
        # Tests leave hundreds of queues. Each looks after itself every five seconds by default, which takes a tenth
        # of a processor.
        (self.folder / "advanced.config").write_text(
            "[{rabbit, [{dead_letter_worker_publisher_confirm_timeout, 10000}, {quorum_tick_interval, 20000}]}].\n"
        )
        # The write-ahead log keeps its default size of 512 MB, so that it does not roll over during the tests. If a
        # queue is deleted during a rollover, RabbitMQ 3.10 can crash in ra_log_segment_writer.
        # At the level info it logs each connection and several lines for each queue, which takes processor time.
        (self.folder / "rabbitmq.conf").write_text(
            f"listeners.tcp.1 = 127.0.0.1:{self.port}\n"
            "distribution.listener.interface = 127.0.0.1\n"
            "disk_free_limit.absolute = 50MB\n"
            "log.file.level = error\n" + config
        )

    def _make_environment(self) -> dict[str, str]:
        folder = self.folder
        return {
            "PATH": os.environ.get("PATH", "/usr/bin:/bin"),
            "LANG": "C.UTF-8",
            "HOME": str(folder),
            "RUNNING_UNDER_SYSTEMD": "1",  # the start script becomes the server, so that its pid is ours to kill
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(self._epmd_port),
            "RABBITMQ_NODENAME": self.name,
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": str(self.port),
            "RABBITMQ_DIST_PORT": str(self._dist_port),
            "RABBITMQ_MNESIA_BASE": str(folder / "mnesia"),
            "RABBITMQ_LOG_BASE": str(folder / "log"),
            "RABBITMQ_PID_FILE": str(folder / "pid"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "enabled_plugins"),
            "RABBITMQ_CONFIG_FILE": str(folder / "rabbitmq"),
            "RABBITMQ_ADVANCED_CONFIG_FILE": str(folder / "advanced.config"),
            "RABBITMQ_CONF_ENV_FILE": str(folder / "env.conf"),
        }

    def _spawn(self, program: str, *arguments: str) -> "subprocess.Popen[bytes]":
        with (self.folder / "output").open("ab") as output:
            process = subprocess.Popen(
                command(program, *arguments),
                env=self._environment,
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        with (self.folder / "pids").open("a") as pids:
            pids.write(f"{process.pid}\n")
        return process

    def _speaks_amqp(self) -> bool:
        try:
            with socket.create_connection(("127.0.0.1", self.port), 1) as connection:
                connection.settimeout(5)
                connection.sendall(b"AMQP\x00\x00\x09\x01")
                return connection.recv(1) == b"\x01"  # the method frame connection.start
        except OSError:
            return False

    def _forget_server(self) -> None:
        self._server = None
        known = "" if self._epmd is None else f"{self._epmd.pid}\n"
        (self.folder / "pids").write_text(known)


class RabbitCluster:
    """Three nodes that find each other when they are first started, all at once. ``url`` names them all."""

    def __init__(self) -> None:
        (epmd_port,) = free_ports(1)
        self.nodes = [RabbitNode(epmd_port=epmd_port) for _ in range(3)]
        hosts = ",".join(f"127.0.0.1:{node.port}" for node in self.nodes)
        self.url = f"amqp://guest:guest@{hosts}/%2F"
        for node in self.nodes:
            for number, peer in enumerate(self.nodes, 1):
                node.configure(f"cluster_formation.classic_config.nodes.{number} = {peer.name}\n")

    def __enter__(self) -> "RabbitCluster":
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.destroy()

    def start(self, timeout: float = STARTUP_TIMEOUT) -> None:
        """Starts all nodes, which then are one cluster."""
        try:
            with ThreadPoolExecutor(len(self.nodes)) as pool:
                list(pool.map(lambda node: node.start(timeout), self.nodes))
            running = self.nodes[0].evaluate("length([node() | nodes()])")
            assert int(running) == len(self.nodes), running
        except BaseException:
            self.destroy()
            raise

    def has_leader(self, stream: str) -> bool:
        """Returns whether a stream exists and has been given a leader, which completes its creation."""
        answer = self.nodes[0].evaluate(
            f'case rabbit_amqqueue:lookup(rabbit_misc:r(<<"/">>, queue, <<"{stream}">>)) of'
            " {ok, Q} -> is_pid(amqqueue:get_pid(Q)); _ -> false end"
        )
        return answer == "true"

    def destroy(self) -> None:
        """Kills all nodes and removes their folders."""
        for node in self.nodes:
            node.destroy()


def _home(folder: Path) -> Path:
    """An installation that has no plugin but those of the management: at each start the server reads through all that
    it has, used or not, which takes a third of the time."""
    home = folder / "home"
    (home / "plugins").mkdir(parents=True)
    (real,) = Path(f"{DEBIAN or ''}{PROGRAMS}/../lib").glob("rabbitmq_server-*")
    inside = f"{PROGRAMS}/../lib/{real.name}"
    (home / "escript").symlink_to(f"{inside}/escript")
    for each in (real / "plugins").iterdir():
        if not each.name.startswith("rabbitmq_") or each.name.startswith(PLUGINS):
            (home / "plugins" / each.name).symlink_to(f"{inside}/plugins/{each.name}")
    return home


def kill_group(process: "subprocess.Popen[Any]") -> None:
    """SIGKILL to a process and its children, and waits for its end."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
