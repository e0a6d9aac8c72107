"""A temporary Redis server, used as Celery's broker."""

from contextlib import AbstractContextManager

from tests.support import cache_servers


def running_redis() -> AbstractContextManager["Redis"]:
    """Start a Redis server and stop it on exit. Raise ServerFailed if it doesn't start."""
    return cache_servers.running(Redis())


class Redis(cache_servers.Redis):
    """A Redis server with default settings, on a free loopback port in a temporary directory."""

    @property
    def url(self) -> str:
        """The broker URL for Celery."""
        return f"redis://127.0.0.1:{self.port}/0"

    def empty(self) -> None:
        """Delete all keys, and with them all jobs."""
        import redis

        with redis.Redis.from_url(self.url) as client:
            client.flushall()
