"""A slow web service on loopback, and the functions with which jobs call it.

The clients use bare sockets, since an HTTP library would add the same CPU time to every
queue's jobs. Each call opens a connection.
"""

import asyncio
import contextlib
import os
import socket
import threading
from collections.abc import Iterator

RESPONSE_SECONDS = 0.2
_REQUEST = b"GET / HTTP/1.0\r\n\r\n"
_RESPONSE = b"HTTP/1.0 204 No Content\r\n\r\n"


class _SlowResponder(asyncio.Protocol):
    def connection_made(self, transport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        asyncio.get_running_loop().call_later(RESPONSE_SECONDS, self._respond)

    def _respond(self) -> None:
        self._transport.write(_RESPONSE)
        self._transport.close()


@contextlib.contextmanager
def running_web_service() -> Iterator[dict[str, str]]:
    """Serve in a thread, and yield the environment variables that the clients need."""
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        server = loop.run_until_complete(
            loop.create_server(_SlowResponder, "127.0.0.1", 0, backlog=1024)
        )
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            yield {"WEB_SERVICE_PORT": str(server.sockets[0].getsockname()[1])}
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            server.close()


def call_web_service() -> None:
    """Send a request and wait for the response."""
    with socket.socket() as client:
        client.connect(_get_address())
        client.sendall(_REQUEST)
        assert client.recv(1024) == _RESPONSE


async def acall_web_service() -> None:
    """Send a request and wait for the response in the event loop."""
    loop = asyncio.get_running_loop()
    with socket.socket() as client:
        client.setblocking(False)
        await loop.sock_connect(client, _get_address())
        await loop.sock_sendall(client, _REQUEST)
        assert await loop.sock_recv(client, 1024) == _RESPONSE


def _get_address() -> tuple[str, int]:
    return "127.0.0.1", int(os.environ["WEB_SERVICE_PORT"])
