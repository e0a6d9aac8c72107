"""A temporary Redis server, used as Celery's broker."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from benchmarks.peers.system import REDIS_PROGRAM
from tests.support.databases.server_programs import Program
from tests.support.databases.servers import Server


@contextlib.contextmanager
def running_redis() -> Iterator["Redis"]:
    """Start a Redis server and stop it on exit. Raise ServerFailed if it doesn't start."""
    server = Redis()
    try:
        server.start()
        yield server
    finally:
        server.stop()


class Redis(Server):
    """A Redis server with default settings, on a free loopback port in a temporary directory."""

    kind = "redis"

    def __init__(self) -> None:
        super().__init__(Program(self.kind, Path(REDIS_PROGRAM), ""))

    @property
    def url(self) -> str:
        """The broker URL for Celery."""
        return f"redis://127.0.0.1:{self.port}/0"

    def prepare(self) -> None:
        """Do nothing, because Redis creates its own files."""

    def command(self) -> list[str]:
        """Return the command line that starts the server."""
        return [REDIS_PROGRAM, "--bind", "127.0.0.1", "--port", str(self.port)]

    def is_ready(self) -> bool:
        """Return whether this server responds, rather than another one that took the port."""
        import redis

        with contextlib.suppress(redis.ConnectionError), self._client() as client:
            return client.info("server")["process_id"] == self.process.pid
        return False

    def empty(self) -> None:
        """Delete all keys, and with them all jobs."""
        with self._client() as client:
            client.flushall()

    def _client(self):
        import redis

        return redis.Redis.from_url(self.url)
