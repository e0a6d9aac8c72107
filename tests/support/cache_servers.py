"""Private Redis and Memcached servers, each on a free loopback port."""

import contextlib
import socket

from tests.support.databases.server_programs import find_cache_server
from tests.support.databases.servers import Server


@contextlib.contextmanager
def running(server):
    """Start a server and stop it on exit. Raise ServerFailed if it doesn't start."""
    try:
        server.start()
        yield server
    finally:
        server.stop()


class CacheServer(Server):
    """A server that reports its statistics over a text protocol. `kind` names its program."""

    def __init__(self):
        super().__init__(find_cache_server(self.kind))

    def prepare(self):
        pass

    def is_ready(self):
        # Another server may have taken the port.
        with contextlib.suppress(OSError, KeyError):
            return int(self.read_statistics()[self.pid_name]) == self.process.pid
        return False

    def count_connections(self):
        """Return the number of connections that the server has accepted since its start."""
        return int(self.read_statistics()[self.connections_name])

    def ask(self, request):
        """Send a request on a new connection, and return the lines of the answer."""
        with socket.create_connection(("127.0.0.1", self.port)) as client:
            client.sendall(f"{request}\r\n".encode())
            client.shutdown(socket.SHUT_WR)
            with client.makefile() as answer:
                return answer.read().splitlines()


class Memcached(CacheServer):
    kind = "memcached"
    pid_name, connections_name = "pid", "total_connections"

    def command(self):
        return [self.program.path, "--listen=127.0.0.1", f"--port={self.port}"]

    def stop_process(self):
        # After SIGTERM, Memcached takes up to a second to exit.
        if self.process is not None:
            self.crash()
        super().stop_process()

    def read_statistics(self):
        return dict(line.split()[1:] for line in self.ask("stats") if " " in line)


class Redis(CacheServer):
    kind = "redis-server"
    pid_name, connections_name = "process_id", "total_connections_received"

    def command(self):
        return [self.program.path, "--bind", "127.0.0.1", "--port", self.port]

    def read_statistics(self):
        return dict(line.split(":", 1) for line in self.ask("INFO") if ":" in line)


class Sentinel(Redis):
    """A Redis Sentinel that knows the `primary` server by the name "main"."""

    def __init__(self, primary):
        super().__init__()
        self._primary = primary

    def command(self):
        # Sentinel refuses to start unless it can write to this file.
        file = self.base / "sentinel.conf"
        file.write_text(f"sentinel monitor main 127.0.0.1 {self._primary.port} 1\n")
        file.chmod(0o666)
        program, *options = super().command()
        return [program, file, "--sentinel", *options]
