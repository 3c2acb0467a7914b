"""A private RabbitMQ node in a temporary folder, for tests and benchmarks.

    with RabbitNode() as node:
        connect(node.url)
        node.kill()       # SIGKILL; the data survives
        node.start()

Everything listens on loopback, on free ports of its own. When the process that made the node dies, however it
dies, a watchdog kills the node and removes its folder.

The installed RabbitMQ is used, unless POSTROOM_TEST_BROKER names a Debian root folder with another version.
``testbed/build_broker.sh`` creates such folders, and only root can use them.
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

# The watchdog's standard input closes when the test process exits. It then cleans up.
WATCHDOG = """
trap '' INT TERM HUP
cat >/dev/null
for pid in $(cat "$1/pids"); do kill -9 "-$pid"; done
sleep 0.2
rm -rf "$1"
"""

# Runs a command with the /etc and /usr of another Debian root. The mounts are private, and end with the process.
RUN_IN_DEBIAN = """
mount --bind "$0/etc" /etc
mount --bind "$0/usr" /usr
exec "$@"
"""


def installed() -> bool:
    """Returns whether the selected RabbitMQ is installed."""
    return Path(f"{DEBIAN or ''}{PROGRAMS}/rabbitmq-server").exists()


def command(program: str, *arguments: str) -> list[str]:
    """Returns the command that runs a program of the selected installation, without a wrapping parent process."""
    if DEBIAN is None:
        return [program, *arguments]
    root = str(Path(DEBIAN).resolve())
    return ["unshare", "--mount", "--propagation", "private", "sh", "-ec", RUN_IN_DEBIAN, root, program, *arguments]


def _own_ports() -> list[int]:
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    ports = range(15_000 + worker, 32_000, workers)
    return random.SystemRandom().sample(ports, len(ports))


_PORTS = itertools.cycle(_own_ports())


def free_ports(count: int) -> list[int]:
    """Returns unused loopback ports. They are below the ephemeral range, so that no outgoing connection can take one.

    Each xdist worker cycles through its own share of the ports. So a port is not handed out again just because its
    server has not started yet, or is down for a while."""
    ports: list[int] = []
    while len(ports) < count:
        port = next(_PORTS)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            ports.append(port)
    return ports


class RabbitNode:
    """A broker with a fixed ``url`` and the default user, guest. Call ``start``, or use it as a context manager.

    ``config`` is appended to rabbitmq.conf. With ``management``, the management plugin listens at ``management_url``,
    and collects statistics twice a second. The nodes of a cluster share the port mapper at ``epmd_port``."""

    def __init__(self, config: str = "", *, management: bool = False, epmd_port: int | None = None) -> None:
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

    def __enter__(self) -> RabbitNode:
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
            # A port mapper that the node started would outlive it, so start one here. It exits at once if another
            # node of the cluster already has one.
            self._epmd = self._spawn("epmd", "-port", str(self._epmd_port), "-address", "127.0.0.1")
        self._server = self._spawn(f"{PROGRAMS}/rabbitmq-server")
        deadline = time.monotonic() + timeout
        restart_count = 0  # The server exits at once if another program briefly holds one of its ports.
        while not self._speaks_amqp():
            if self._server.poll() is not None and restart_count < 3:
                restart_count += 1
                self._server = self._spawn(f"{PROGRAMS}/rabbitmq-server")
            elif self._server.poll() is not None or time.monotonic() > deadline:
                self.kill()
                raise RuntimeError(f"rabbitmq-server did not start:\n{self.log()[-3000:]}")
            time.sleep(0.1)

    def stop(self, timeout: float = TIMEOUT) -> None:
        """Shuts the node down cleanly, and keeps its data."""
        if self._server is None:
            return
        self._server.send_signal(signal.SIGTERM)
        try:
            self._server.wait(timeout)
        except subprocess.TimeoutExpired:
            self.kill()
        self._forget_server()

    def kill(self) -> None:
        """Sends SIGKILL to the node, and keeps its data. A queue or exchange that was declared without Postroom in
        the last two seconds may be lost, or left without a leader."""
        if self._server is None:
            return
        kill_group(self._server)
        self._forget_server()

    def restart(self) -> None:
        """Shuts the node down cleanly and starts it again."""
        self.stop()
        self.start()

    def freeze(self) -> None:
        """Suspends the node with SIGSTOP. Its sockets stay open, but it does not respond."""
        assert self._server is not None
        self._server.send_signal(signal.SIGSTOP)
        os.waitpid(self._server.pid, os.WUNTRACED)  # until all its threads have stopped

    def thaw(self) -> None:
        """Resumes a frozen node."""
        assert self._server is not None
        self._server.send_signal(signal.SIGCONT)

    def destroy(self) -> None:
        """Kills the node and removes its folder. It cannot be started again."""
        self.kill()
        if self._epmd is not None:
            kill_group(self._epmd)
            self._epmd = None
        shutil.rmtree(self.folder, ignore_errors=True)
        assert self._watchdog.stdin is not None
        self._watchdog.stdin.close()
        self._watchdog.wait()

    def evaluate(self, expression: str) -> str:
        """Evaluates an Erlang expression on the node, and returns the result in Erlang's syntax. This takes
        milliseconds, so prefer it to ``control``."""
        result = subprocess.run(
            # The name is unique, because the node refuses a name that it believes to be still connected.
            command("erl_call", "-h", f"call{uuid.uuid4().hex}", "-sname", self.name, "-c", COOKIE, "-e"),
            input=f"{expression}.\n",
            env=self._environment,
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
        )
        assert result.stdout.startswith("{ok, "), result.stdout + result.stderr
        return result.stdout[len("{ok, ") : -1]

    def manage(self, path: str) -> Any:
        """Returns the parsed response of the management API for this path."""
        login = base64.b64encode(b"guest:guest").decode()
        request = urllib.request.Request(
            f"{self.management_url}/api/{path}", headers={"Authorization": f"Basic {login}"}
        )
        with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
            return json.load(response)

    def client_properties(self) -> str:
        """Returns the client properties of all connections in Erlang's syntax."""
        expression = "rabbit_networking:connection_info_all([client_properties])"
        return self.evaluate(f'lists:flatten(io_lib:format("~0tp", [{expression}]))').replace('\\"', '"')

    def set_memory(self, watermark: str) -> None:
        """Sets the memory high watermark to a fraction, such as ``0.6``, or to a size. ``{absolute, 1000000}`` raises
        the memory alarm at once."""
        self.evaluate(f"ok = vm_memory_monitor:set_vm_memory_high_watermark({watermark})")

    def set_policy(self, queue: str, key: str, value: int | str, apply_to: str = "queues", **extra_keys: int) -> None:
        """Sets a policy for one queue or exchange, and names the policy after it."""
        definition = json.dumps({key: value, **extra_keys}).replace('"', '\\"')
        self.evaluate(
            f'ok = rabbit_policy:parse_set(<<"/">>, <<"{queue}">>, <<"^{queue}$">>, <<"{definition}">>, 0,'
            f' <<"{apply_to}">>, <<"tests">>)'
        )

    def clear_policy(self, queue: str) -> None:
        """Deletes the policy that ``set_policy`` has set for a queue."""
        self.evaluate(f'ok = rabbit_policy:delete(<<"/">>, <<"{queue}">>, <<"tests">>)')

    def add_user(self, user: str, password: str) -> None:
        """Creates a user without permissions."""
        self.evaluate(f'ok = rabbit_auth_backend_internal:add_user(<<"{user}">>, <<"{password}">>, <<"tests">>)')

    def set_permissions(self, vhost: str, user: str, *patterns: str) -> None:
        """Sets a user's configure, write and read permissions in a virtual host, as three regular expressions."""
        arguments = ", ".join(
            '<<"{}">>'.format(word.replace("\\", "\\\\")) for word in (user, vhost, *patterns, "tests")
        )
        self.evaluate(f"ok = rabbit_auth_backend_internal:set_permissions({arguments})")

    def add_vhost(self, vhost: str) -> str:
        """Creates a virtual host in which guest has all permissions, and returns its URL."""
        self.evaluate(f'ok = rabbit_vhost:add(<<"{vhost}">>, <<"tests">>)')
        self.set_permissions(vhost, "guest", ".*", ".*", ".*")
        return self.url.replace("%2F", vhost)

    def delete_vhost(self, vhost: str) -> None:
        """Deletes a virtual host with its contents."""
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
        """Runs ``rabbitmqctl``, and returns its output. This takes about a second, or many on a busy machine."""
        result = subprocess.run(
            command(f"{PROGRAMS}/rabbitmqctl", "-q", "-n", self.name, *arguments),
            env=self._environment,
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=STARTUP_TIMEOUT,
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def configure(self, config: str) -> None:
        """Appends lines to rabbitmq.conf. They take effect at the next start."""
        with (self.folder / "rabbitmq.conf").open("a") as file:
            file.write(config)

    def log(self) -> str:
        """Returns the log of all the node's runs."""
        return "".join(path.read_text(errors="replace") for path in sorted(self.folder.glob("log/*.log")))

    def errors(self) -> str:
        """Returns the log without routine channel errors, such as the lookup of a missing queue."""
        routine_phrases = ("Channel error on connection", "caused a channel exception")
        return "".join(
            line
            for line in self.log().splitlines(keepends=True)
            if not any(phrase in line for phrase in routine_phrases)
        )

    def _write_files(self, config: str, plugins: list[str]) -> None:
        cookie = self.folder / ".erlang.cookie"
        cookie.write_text(COOKIE)
        cookie.chmod(0o400)
        (self.folder / "enabled_plugins").write_text(f"[{','.join(plugins)}].\n")
        (self.folder / "env.conf").write_text(f"RABBITMQ_HOME={_create_home(self.folder)}\n")
        (self.folder / "pids").write_text("")
        # An event that is due while the server starts may come after this time, which is three minutes by default.
        # Tests leave hundreds of queues. By default, each runs its housekeeping every five seconds, which takes a
        # tenth of a processor.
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

    def _spawn(self, program: str, *arguments: str) -> subprocess.Popen[bytes]:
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
        remaining_pids = "" if self._epmd is None else f"{self._epmd.pid}\n"
        (self.folder / "pids").write_text(remaining_pids)


class RabbitCluster:
    """A cluster of three nodes. ``url`` lists all of them."""

    def __init__(self) -> None:
        (epmd_port,) = free_ports(1)
        self.nodes = [RabbitNode(epmd_port=epmd_port) for _ in range(3)]
        hosts = ",".join(f"127.0.0.1:{node.port}" for node in self.nodes)
        self.url = f"amqp://guest:guest@{hosts}/%2F"
        for node in self.nodes:
            for number, peer in enumerate(self.nodes, 1):
                node.configure(f"cluster_formation.classic_config.nodes.{number} = {peer.name}\n")

    def __enter__(self) -> RabbitCluster:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.destroy()

    def start(self, timeout: float = STARTUP_TIMEOUT) -> None:
        """Starts all nodes in parallel, and checks that they have formed a cluster."""
        try:
            with ThreadPoolExecutor(len(self.nodes)) as pool:
                list(pool.map(lambda node: node.start(timeout), self.nodes))
            node_count = self.nodes[0].evaluate("length([node() | nodes()])")
            assert int(node_count) == len(self.nodes), node_count
        except BaseException:
            self.destroy()
            raise

    def leader_of(self, stream: str) -> RabbitNode | None:
        """Returns the node that leads a stream, or None if the stream does not exist or has no leader yet."""
        node_name = self.nodes[0].evaluate(
            f'try {{ok, Q}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<"/">>, queue, <<"{stream}">>)),'
            " node(amqqueue:get_pid(Q)) catch error:{badmatch, _} -> none; error:badarg -> none end"
        )
        return next((node for node in self.nodes if node.name == node_name.strip("'")), None)

    def destroy(self) -> None:
        """Kills all nodes and removes their folders."""
        for node in self.nodes:
            node.destroy()


def _create_home(folder: Path) -> Path:
    """Creates and returns a RABBITMQ_HOME without unneeded plugins. The server scans even disabled plugins, which
    takes a third of its startup time."""
    home = folder / "home"
    (home / "plugins").mkdir(parents=True)
    (installation,) = Path(f"{DEBIAN or ''}{PROGRAMS}/../lib").glob("rabbitmq_server-*")
    mounted_path = f"{PROGRAMS}/../lib/{installation.name}"
    (home / "escript").symlink_to(f"{mounted_path}/escript")
    for plugin in (installation / "plugins").iterdir():
        if not plugin.name.startswith("rabbitmq_") or plugin.name.startswith(PLUGINS):
            (home / "plugins" / plugin.name).symlink_to(f"{mounted_path}/plugins/{plugin.name}")
    return home


def kill_group(process: subprocess.Popen[Any]) -> None:
    """Sends SIGKILL to a process's group, and waits for the process to exit."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
