"""A TCP proxy on the loopback interface that can drop or stall a worker's connections."""

import contextlib
import os
import selectors
import socket
import threading
from urllib.parse import urlsplit

from django.conf import settings


class Proxy:
    """A proxy that forwards connections to `host`:`port` in a thread until `close()` is called."""

    def __init__(self, host, port):
        self._target = (host, port)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self._lock = threading.Lock()
        self._peers = {}  # Maps each socket to its peer.
        self._dead_sockets = set()
        self._is_dropping = self._is_refusing = False
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._wakeup_writer, self._wakeup_reader = socket.socketpair()
        self._selector.register(self._wakeup_reader, selectors.EVENT_READ)
        self._closing = False
        self._thread = threading.Thread(target=self._serve, name="proxy", daemon=True)
        self._thread.start()

    def drop_traffic(self):
        """Silently drop all traffic on existing and new connections, like a pulled cable."""
        with self._lock:
            self._is_dropping = True
            self._dead_sockets.update(self._peers)

    def forward(self):
        """Forward new connections again.

        Connections affected by `drop_traffic()` stay dead, and neither side is
        notified.
        """
        with self._lock:
            self._is_dropping = self._is_refusing = False

    def cut(self):
        """Close all open connections."""
        with self._lock:
            self._close_all_pairs()

    def refuse(self):
        """Close all open connections and reject new ones until `forward()` is called."""
        with self._lock:
            self._is_refusing = True
            self._close_all_pairs()

    def connections(self):
        """Return the number of open connections."""
        with self._lock:
            return len(self._peers) // 2

    def close(self):
        self._closing = True
        self._wakeup_writer.send(b".")
        self._thread.join(60)
        self._close_all_pairs()
        for sock in (self._listener, self._wakeup_writer, self._wakeup_reader):
            sock.close()
        self._selector.close()

    def _serve(self):
        while not self._closing:
            for key, _ in self._selector.select():
                with self._lock:
                    if key.fileobj is self._listener:
                        self._accept()
                    elif key.fileobj in self._peers:
                        self._relay(key.fileobj)

    def _accept(self):
        client, _ = self._listener.accept()
        try:
            if self._is_refusing:
                raise OSError
            server = socket.create_connection(self._target, timeout=10)
        except OSError:
            client.close()
            return
        for sock, peer in ((client, server), (server, client)):
            self._peers[sock] = peer
            if self._is_dropping:
                self._dead_sockets.add(sock)
            self._selector.register(sock, selectors.EVENT_READ)

    def _relay(self, source):
        try:
            data = source.recv(65536)
        except OSError:
            data = b""
        if source in self._dead_sockets:
            if not data:
                # Don't forward the EOF either. Unregister the socket, or select() would
                # report it as readable forever.
                self._selector.unregister(source)
            return
        if not data:
            self._close_pair(source)
            return
        with contextlib.suppress(OSError):
            self._peers[source].sendall(data)

    def _close_pair(self, source):
        for sock in (source, self._peers.pop(source)):
            self._peers.pop(sock, None)
            self._dead_sockets.discard(sock)
            with contextlib.suppress(KeyError):
                self._selector.unregister(sock)
            sock.close()

    def _close_all_pairs(self):
        while self._peers:
            self._close_pair(next(iter(self._peers)))


@contextlib.contextmanager
def proxied(environment=os.environ):
    """Yield a Proxy and the environment variables that make a process connect through it.

    The URL of the real server is read from `environment`.
    """
    variable = f"LEASEQUEUE_TEST_{settings.DATABASE.upper()}_URL"
    url = urlsplit(environment[variable])
    proxy = Proxy(url.hostname, url.port)
    netloc = url.netloc.replace(f"{url.hostname}:{url.port}", f"127.0.0.1:{proxy.port}")
    try:
        yield proxy, {variable: url._replace(netloc=netloc).geturl()}
    finally:
        proxy.close()
