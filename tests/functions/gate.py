"""Wait at a gate: send an HTTP request that the test answers when it chooses.

This file is also a program, and pool processes import it, so its imports are few.
"""

import socket
import sys


def connect(gate):
    """Send the request for the URL `gate`, and return the socket."""
    _, _, address, path = gate.split("/", 3)
    host, port = address.split(":")
    connection = socket.socket()
    connection.connect((host, int(port)))
    connection.sendall(f"GET /{path} HTTP/1.0\r\n\r\n".encode())
    return connection


def parse(response):
    return int(response.split()[-1])


def wait(gate, factor=1):
    """Block until the gate opens, and return its number times `factor`."""
    with connect(gate) as connection, connection.makefile("rb") as response:
        return parse(response.read()) * factor


def put(gate, queue):
    queue.put(wait(gate))


def command(gate):
    """Return the arguments of a program that waits at the gate and prints its number."""
    return [sys.executable, "-S", "-I", __file__, gate]


if __name__ == "__main__":
    print(wait(sys.argv[1]))
