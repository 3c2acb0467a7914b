"""A private PgBouncer in front of a private PostgreSQL server. It pools connections by transaction, as most
installations do: each transaction of a client may run in another session of the server.

    with Postgres() as server, PgBouncer(server) as bouncer:
        server.create("shop")
        bouncer.address("shop")     # the same database

``PgBouncer`` has the same methods as ``Postgres``, so a test can use either.
"""

import os
import shutil
import signal

from testbed.postgres import OWNER, Postgres

SEARCH_PATH = os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin"])


def installed() -> bool:
    """Returns whether PgBouncer is installed."""
    return shutil.which("pgbouncer", path=SEARCH_PATH) is not None


class PgBouncer(Postgres):
    """A PgBouncer in transaction mode. ``settings`` are extra lines for pgbouncer.ini."""

    _stop_signal = signal.SIGTERM
    _quit_signal = signal.SIGKILL

    def __init__(self, server: Postgres, *settings: str) -> None:
        self._server_port = server.port
        super().__init__(*settings)

    def follow(self, server: Postgres) -> None:
        """Restarts in front of another server."""
        self.kill()
        self._server_port = server.port
        self._initialise()
        self.start()

    def _initialise(self) -> None:
        self._chown_folder()
        (self.folder / "users").write_text(f'"{OWNER}" ""\n')
        lines = [
            "[databases]",
            f"* = host=127.0.0.1 port={self._server_port} auth_user={OWNER}",
            "[pgbouncer]",
            "listen_addr = 127.0.0.1",
            f"listen_port = {self.port}",
            "unix_socket_dir =",
            "auth_type = trust",
            f"auth_file = {self.folder}/users",
            "pool_mode = transaction",
            *self._options,
        ]
        (self.folder / "pgbouncer.ini").write_text("\n".join(lines) + "\n")

    def _command(self) -> list[str]:
        program = shutil.which("pgbouncer", path=SEARCH_PATH)
        assert program is not None, "PgBouncer is not installed"
        return [program, f"{self.folder}/pgbouncer.ini"]
