"""The private Redis that Celery keeps its jobs in."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from benchmarks.peers.system import REDIS
from tests.support.databases.server_programs import Program
from tests.support.databases.servers import Server


@contextlib.contextmanager
def running_redis() -> Iterator["Redis"]:
    """Run one, and stop it at the end. Raises ServerFailed."""
    server = Redis()
    try:
        server.start()
        yield server
    finally:
        server.stop()


class Redis(Server):
    """A server with Redis's default settings, on a free loopback port, in a temporary folder."""

    kind = "redis"

    def __init__(self) -> None:
        super().__init__(Program(self.kind, Path(REDIS), ""))

    @property
    def url(self) -> str:
        """Where it is, in the form that Celery takes."""
        return f"redis://127.0.0.1:{self.port}/0"

    def prepare(self) -> None:
        """Do nothing: it makes its files by itself."""

    def command(self) -> list[str]:
        """Return what starts it."""
        return [REDIS, "--bind", "127.0.0.1", "--port", str(self.port)]

    def is_ready(self) -> bool:
        """Whether it answers. Another's server may have taken the port."""
        import redis

        with contextlib.suppress(redis.ConnectionError), self._client() as client:
            return client.info("server")["process_id"] == self.process.pid
        return False

    def empty(self) -> None:
        """Remove all jobs."""
        with self._client() as client:
            client.flushall()

    def _client(self):
        import redis

        return redis.Redis.from_url(self.url)
