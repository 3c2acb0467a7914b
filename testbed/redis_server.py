"""A private Redis server that stores nothing on disk."""

import shutil

import redis

from testbed.database import DatabaseServer
from testbed.waiting import TIMEOUT


class RedisServer(DatabaseServer):
    """A Redis server that refuses connections beyond ``max_clients``, as a hosted plan does."""

    kind = "redis"

    def __init__(self, *, max_clients: int) -> None:
        program = shutil.which("redis-server")
        if program is None:
            raise RuntimeError("redis-server is not installed: run `sudo make test-deps`")
        self._program = program
        self._max_clients = max_clients
        super().__init__()

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.port}"

    def connect(self) -> redis.Redis:
        return redis.Redis.from_url(self.url, socket_timeout=TIMEOUT, single_connection_client=True)

    def _initialise(self) -> None:
        lines = ["bind 127.0.0.1", f"port {self.port}", 'save ""', f"maxclients {self._max_clients}"]
        (self.folder / "redis.conf").write_text("\n".join(lines) + "\n")

    def _command(self) -> list[str]:
        return [self._program, f"{self.folder}/redis.conf"]

    def _is_ready(self) -> bool:
        try:
            with self.connect() as client:
                return client.ping()
        except redis.ConnectionError:
            return False
