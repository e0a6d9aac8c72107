"""The HTTP server on loopback at whose URLs the functions wait."""

import contextlib
import select
import threading
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl


class Gate:
    def __init__(self):
        self.opened = threading.Event()
        # The query string of the latest request, and the connections of all requests.
        self.query, self.connections = {}, []

    @property
    def has_waiter(self):
        """Whether a client is still connected to this gate, which must be closed."""
        poll = select.poll()
        for connection in (connections := self.connections.copy()):
            poll.register(connection, select.POLLIN)
        return len(poll.poll(0)) < len(connections)


class GateServer(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self._gates = defaultdict(list)
        self._lock = threading.Lock()
        threading.Thread(target=self.serve_forever, args=[0.05]).start()

    def get(self, path, *, renew=False):
        """Return the gate at a path. With `renew`, later requests go to a new, closed gate."""
        with self._lock:
            if renew or not self._gates[path]:
                self._gates[path].append(Gate())
            return self._gates[path][-1]

    def close(self):
        self.shutdown()
        with self._lock:
            for gates in self._gates.values():
                for gate in gates:
                    gate.opened.set()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        path, _, query = self.path.partition("?")
        gate = self.server.get(path)
        gate.query = dict(parse_qsl(query))
        gate.connections.append(self.connection)
        gate.opened.wait()
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n21")

    def handle(self):
        with contextlib.suppress(ConnectionError):
            super().handle()
