"""A loopback proxy that simulates a distant server and counts the round trips to it."""

import contextlib
import select
import selectors
import socket
import threading
import time
from collections import deque
from collections.abc import Iterator

DELAY_SECONDS = 0.0015


class DelayingProxy:
    """Forwards connections in a thread, and holds back everything that the clients send.

    `round_trips` counts the requests: the data that a client sends first, or after a
    reply. So it works with any protocol, and pipelined statements count once.
    """

    def __init__(self, host: str, port: int) -> None:
        self.round_trips = self.accepted_count = 0
        self._target = (host, port)
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
        self.port = self._listener.getsockname()[1]
        self._peers: dict[socket.socket, socket.socket] = {}
        # Maps each client's socket to whether the client is waiting for a reply.
        self._is_waiting: dict[socket.socket, bool] = {}
        # (due time, client's socket, data), in order. Empty data closes the connection.
        self._delayed: deque[tuple[float, socket.socket, bytes]] = deque()
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._is_closing = False
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    @property
    def open_count(self) -> int:
        """The number of clients that are connected."""
        return len(self._is_waiting)

    def close(self) -> None:
        """Stop forwarding and close all connections."""
        self._is_closing = True
        self._thread.join()
        self._selector.close()
        for sock in (self._listener, *self._peers):
            sock.close()

    def _serve(self) -> None:
        while not self._is_closing:
            timeout = (
                self._delayed[0][0] - time.perf_counter() if self._delayed else 0.1
            )
            # Unlike select(), epoll would round the timeout up to a whole millisecond.
            select.select([self._selector], [], [], max(timeout, 0))
            for key, _ in self._selector.select(0):
                if key.fileobj is self._listener:
                    self._accept()
                elif key.fileobj in self._peers:
                    self._receive(key.fileobj)
            while self._delayed and self._delayed[0][0] <= time.perf_counter():
                self._forward(*self._delayed.popleft()[1:])

    def _accept(self) -> None:
        client, _ = self._listener.accept()
        self.accepted_count += 1
        server = socket.create_connection(self._target)
        self._peers |= {client: server, server: client}
        self._is_waiting[client] = False
        for sock in (client, server):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._selector.register(sock, selectors.EVENT_READ)

    def _receive(self, source: socket.socket) -> None:
        try:
            data = source.recv(65536)
        except OSError:
            data = b""
        if source not in self._is_waiting:
            self._is_waiting[self._peers[source]] = False
            self._forward(source, data)
            return
        if not data:
            self._selector.unregister(source)
        elif not self._is_waiting[source]:
            self._is_waiting[source] = True
            self.round_trips += 1
        self._delayed.append((time.perf_counter() + DELAY_SECONDS, source, data))

    def _forward(self, source: socket.socket, data: bytes) -> None:
        if source not in self._peers:
            return
        if data:
            with contextlib.suppress(OSError):
                self._peers[source].sendall(data)
            return
        for sock in (source, self._peers[source]):
            del self._peers[sock]
            self._is_waiting.pop(sock, None)
            with contextlib.suppress(KeyError):
                self._selector.unregister(sock)
            sock.close()


@contextlib.contextmanager
def distant_database(db_settings: dict) -> Iterator[tuple[dict, DelayingProxy]]:
    """Yield a DATABASES entry that connects through a DelayingProxy, and the proxy."""
    proxy = DelayingProxy(db_settings["HOST"], int(db_settings["PORT"]))
    with contextlib.closing(proxy):
        yield {**db_settings, "HOST": "127.0.0.1", "PORT": str(proxy.port)}, proxy
