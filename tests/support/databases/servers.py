"""Run private database servers for the tests, using the binaries installed on this machine.

    python -m tests.support.databases.servers                   # all installed ones, until Ctrl-C
    python -m tests.support.databases.servers postgres mysql    # these two; prints what to export
    python -m tests.support.databases.servers mysql -- COMMAND  # while one command runs
    python -m tests.support.databases.servers mariadb-11.8      # a specific release series

Each server listens on a free loopback port, keeps its data in a temporary directory,
and is stopped by its process id. If started by root, it runs as `nobody`, because
PostgreSQL refuses to run as root. This module needs only the standard library.
"""

import argparse
import contextlib
import os
import pwd
import random
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.databases import server_programs
from tests.support.databases.server_programs import PATH_VARIABLES, ServerMissing

START_TIMEOUT_SECONDS = 180
STOP_TIMEOUT_SECONDS = 60
POSTGRES_SETTINGS = {
    "deadlock_timeout": "200ms",
    "max_connections": "300",
    "unix_socket_directories": "",
}
MYSQL_SETTINGS = {
    "character-set-server": "utf8mb4",
    "innodb-use-native-aio": "OFF",
    "loose-mysqlx": "OFF",  # Disable MySQL's second port. MariaDB has none.
    "max-connections": "400",
    "performance-schema": "OFF",
    "skip-log-bin": None,
    "skip-name-resolve": None,
    # A path relative to the data directory can't exceed the length limit of socket paths.
    "socket": "server.sock",
}
# Turn off durability for speed. It only matters if the machine crashes, which no test simulates.
POSTGRES_NON_DURABLE_SETTINGS = {
    "fsync": "off",
    "full_page_writes": "off",
    "synchronous_commit": "off",
}
MYSQL_NON_DURABLE_SETTINGS = {
    "innodb-doublewrite": "OFF",
    "innodb-flush-log-at-trx-commit": "0",
    # MySQL's log writer threads busy-wait, using CPU time that the tests need.
    "loose-innodb-log-writer-threads": "OFF",
}
# Non-durable servers keep their data on this RAM disk if it has enough free space for all of them.
RAM_DISK = Path("/dev/shm")
RAM_DISK_MIN_FREE_BYTES = 6 * 2**30
EPHEMERAL_PORTS_FILE = Path("/proc/sys/net/ipv4/ip_local_port_range")


class ServerFailed(Exception):
    """An installed server failed to start. The message ends with the tail of its log."""


class Server:
    """A database server process owned by the tests. `url` is valid once `start()` returns."""

    kind = ""
    stop_signal = signal.SIGTERM

    def __init__(self, program, durable=False, **settings):
        self.program = program
        self.durable = durable
        # Overrides of the server's configuration variables, with "_" in place of "-".
        self.settings = settings
        parent_dir = RAM_DISK if not durable and _ram_disk_has_space() else None
        self.base = Path(
            tempfile.mkdtemp(prefix=f"leasequeue-{self.kind}-", dir=parent_dir)
        )
        self.data = self.base / "data"
        self.log = self.base / "log"
        self.process = None
        self.port = None

    @property
    def url(self):
        """The server's URL, in the format that tests/settings.py reads."""
        return f"{self.kind}://leasequeue@127.0.0.1:{self.port}"

    @property
    def variable(self):
        """The name of the environment variable from which tests/settings.py reads the URL."""
        return f"LEASEQUEUE_TEST_{self.kind.upper()}_URL"

    def start(self):
        """Initialize the data directory and start the server, or raise ServerFailed."""
        if os.getuid() == 0:
            shutil.chown(self.base, "nobody")
        self.prepare()
        # Retry, because another process may take the free port before the server binds it.
        for _ in range(3):
            self.port = free_port()
            self.process = self.spawn(self.command())
            if self.wait_until(self.is_ready):
                return
            self.stop_process()
        raise ServerFailed(f"{self.kind} did not start:\n{self.log_tail()}")

    def stop(self):
        """Stop the server and remove its data."""
        self.stop_process()
        shutil.rmtree(self.base, ignore_errors=True)

    def crash(self):
        """Kill the server with SIGKILL, so that it can't shut down cleanly."""
        self.process.kill()
        self.process.wait()

    def restart_after_crash(self):
        """Restart a crashed server with the same port and data, or raise ServerFailed."""
        # Retry, because the old server's subprocesses may still hold its files or port.
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            self.process = self.spawn(self.command())
            if self.wait_until(self.is_ready):
                return
            self.stop_process()
        raise ServerFailed(f"{self.kind} did not start again:\n{self.log_tail()}")

    def stop_process(self):
        if self.process is None:
            return
        if self.process.poll() is None:
            self.process.send_signal(self.stop_signal)
            try:
                self.process.wait(STOP_TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        self.process = None

    def spawn(self, command):
        """Start `command` as an unprivileged user, in a session that Ctrl-C doesn't reach."""
        user = {}
        if os.getuid() == 0:
            account = pwd.getpwnam("nobody")
            user = {
                "user": account.pw_uid,
                "group": account.pw_gid,
                "extra_groups": [],
            }
        with self.log.open("ab") as log:
            return subprocess.Popen(
                [str(part) for part in command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.base,
                env=self.environment(),
                start_new_session=True,
                **user,
            )

    def environment(self):
        # Give each server its own TMPDIR. On startup, MariaDB and MySQL delete files
        # there that look like their leftovers, which could belong to another running
        # server.
        overrides = {"HOME": str(self.base), "TMPDIR": str(self.base), "LC_ALL": "C"}
        return {**os.environ, **overrides}

    def run(self, command):
        """Run `command` with `spawn()` and wait for it. Raise ServerFailed if it fails."""
        process = self.spawn(command)
        if process.wait(START_TIMEOUT_SECONDS) != 0:
            raise ServerFailed(f"{command[0]} failed:\n{self.log_tail()}")

    def log_tail(self):
        """Return the end of the output of the server and its setup commands."""
        return self.log.read_text(errors="replace")[-4000:]

    def prepare(self):
        raise NotImplementedError

    def command(self):
        raise NotImplementedError

    def is_ready(self):
        raise NotImplementedError

    def wait_until(self, condition):
        """Poll `condition`, and return False if the server exits or the time runs out."""
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while time.monotonic() < deadline and self.process.poll() is None:
            if condition():
                return True
            time.sleep(0.05)
        return False


class Postgres(Server):
    kind = "postgres"
    # SIGINT requests a fast shutdown, which closes open connections.
    stop_signal = signal.SIGINT

    def prepare(self):
        initdb = self.program.path.with_name("initdb")
        options = ["--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync"]
        self.run([initdb, "-D", self.data, "-U", "leasequeue", *options])

    def command(self):
        config = POSTGRES_SETTINGS | (
            {} if self.durable else POSTGRES_NON_DURABLE_SETTINGS
        )
        config |= self.settings
        settings = [f"--{name}={value}" for name, value in config.items()]
        location_args = ["-D", self.data, "-h", "127.0.0.1", "-p", self.port]
        return [self.program.path, *location_args, *settings]

    def is_ready(self):
        try:
            status = (self.data / "postmaster.pid").read_text().splitlines()
        except FileNotFoundError:
            return False
        # Compare the pid, because a killed server leaves a postmaster.pid with status "ready".
        is_own = status[:1] == [str(self.process.pid)]
        return is_own and len(status) > 7 and status[7].strip() in ("ready", "standby")


class MySQL(Server):
    kind = "mysql"
    time_zone = "SYSTEM"

    def prepare(self):
        self.run([self.program.path, *self.base_arguments(), "--initialize-insecure"])

    @property
    def pid_file(self):
        return self.base / "pid"

    def base_arguments(self):
        # --no-defaults must be the first argument, but a wrapper script may already pass it.
        no_defaults = (
            [] if _wrapper_passes_no_defaults(self.program.path) else ["--no-defaults"]
        )
        return [*no_defaults, f"--datadir={self.data}"]

    def command(self):
        users = self.base / "users.sql"
        users.write_text(
            # Each node of a cluster creates the user itself, so it must not be replicated.
            "SET SESSION sql_log_bin = 0;\n"
            "CREATE USER IF NOT EXISTS leasequeue@'%';\n"
            "GRANT ALL ON *.* TO leasequeue@'%' WITH GRANT OPTION;\n"
        )
        config = MYSQL_SETTINGS | ({} if self.durable else MYSQL_NON_DURABLE_SETTINGS)
        config |= {name.replace("_", "-"): v for name, v in self.settings.items()}
        settings = [
            f"--{name}" if value is None else f"--{name}={value}"
            for name, value in config.items()
        ]
        return [
            self.program.path,
            *self.base_arguments(),
            "--bind-address=127.0.0.1",
            f"--port={self.port}",
            f"--default-time-zone={self.time_zone}",
            f"--init-file={users}",
            f"--pid-file={self.pid_file}",
            *settings,
        ]

    def is_ready(self):
        # A server that accepts connections has run its init file, and sends a greeting
        # whose fifth byte is the protocol version. Check the pid file first, in case
        # another server has taken the port: this one writes the file only after binding
        # it.
        with contextlib.suppress(OSError):
            if self.pid_file.read_text().strip() != str(self.process.pid):
                return False
            address = ("127.0.0.1", self.port)
            with socket.create_connection(address, timeout=5) as connection:
                return connection.recv(5)[4:] == b"\x0a"
        return False

    def connect(self):
        """Return a new connection to the server, in autocommit mode. This needs mysqlclient."""
        import MySQLdb

        address = {"host": "127.0.0.1", "port": self.port, "user": "leasequeue"}
        return MySQLdb.connect(**address, connect_timeout=30, autocommit=True)

    def query(self, statement, params=None):
        """Run a statement on a new connection and return its rows."""
        with contextlib.closing(self.connect()) as connection:
            cursor = connection.cursor()
            cursor.execute(statement, params)
            return list(cursor.fetchall())


class MariaDB(MySQL):
    kind = "mariadb"
    # Django doesn't set the session time zone on MySQL and MariaDB. Running the server
    # outside UTC exposes any timestamp that was taken from the wrong clock.
    time_zone = "+05:00"

    def prepare(self):
        basedir = self.program.path.parent.parent
        bundled_script = basedir / "bin" / "mariadb-install-db"
        install = (
            bundled_script
            if bundled_script.exists()
            else shutil.which("mariadb-install-db")
        )
        if install is None:
            raise ServerFailed("mariadb-install-db is not on the PATH")
        options = ["--auth-root-authentication-method=normal", "--skip-test-db"]
        if install == bundled_script:
            options.append(f"--basedir={basedir}")
        self.run([install, *self.base_arguments(), *options])


SERVER_CLASSES = {cls.kind: cls for cls in (Postgres, MariaDB, MySQL)}


def environment(servers):
    """Return the environment variables that point tests/settings.py at these servers.

    They include the paths of the executables, so that tests that start their own server
    use the same version.
    """
    urls = {server.variable: server.url for server in servers}
    programs = {
        PATH_VARIABLES[server.kind]: str(server.program.path) for server in servers
    }
    return urls | programs


@contextlib.contextmanager
def run_servers(programs, durable=False, **settings):
    """Start a server for each of `programs` concurrently, yield them, and stop them on exit.

    If `durable` is true, commits would survive a crash of the machine. `settings`
    override the servers' configuration variables.
    """
    servers = [
        SERVER_CLASSES[program.kind](program, durable, **settings)
        for program in programs
    ]
    try:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda server: server.start(), servers))
        yield servers
    finally:
        for server in servers:
            server.stop()


def _ram_disk_has_space():
    return (
        os.access(RAM_DISK, os.W_OK)
        and shutil.disk_usage(RAM_DISK).free > RAM_DISK_MIN_FREE_BYTES
    )


def _wrapper_passes_no_defaults(path):
    """Return whether `path` is a wrapper script that already passes --no-defaults."""
    with path.open("rb") as file:
        is_script = file.read(2) == b"#!"
        lines = file.read(4000).splitlines() if is_script else []
    return any(b" --no-defaults" in line for line in lines if line[:1] != b"#")


# Ports that free_port() has returned. They aren't reused, as a server may not have bound one yet.
_allocated_ports = set()


def free_port():
    """Return a free port, preferring one outside the ephemeral range that clients use."""
    try:
        first, last = map(int, EPHEMERAL_PORTS_FILE.read_text().split())
    except OSError:
        first, last = 49_152, 65_535  # The default of macOS.
    ports = [
        n
        for n in range(10_000, 65_536)
        if not first <= n <= last and n not in _allocated_ports
    ]
    for port in [*random.sample(ports, len(ports)), 0]:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            port = probe.getsockname()[1]
            _allocated_ports.add(port)
            return port
    raise ServerFailed("No port is free")


def stop_on_signals():
    """Raise SystemExit on SIGTERM and SIGHUP, so that `finally` clauses run."""
    for signum in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(signum, lambda signum, frame: sys.exit(128 + signum))


def main(arguments):
    command = []
    if "--" in arguments:
        split = arguments.index("--")
        arguments, command = arguments[:split], arguments[split + 1 :]
    parser = argparse.ArgumentParser(
        prog="python -m tests.support.databases.servers",
        description=__doc__.split("\n\n")[0],
    )
    parser.add_argument("names", nargs="*", metavar="SERVER")
    names = parser.parse_args(arguments).names
    for name in names:
        if server_programs.server_kind(name) not in SERVER_CLASSES:
            parser.error(
                f"no such server: {name}; there are {', '.join(SERVER_CLASSES)}"
            )
    programs = []
    for name in names or SERVER_CLASSES:
        try:
            programs.append(server_programs.find(name))
        except ServerMissing as missing:
            if names:
                parser.error(str(missing))
            print(f"# {missing}")
    stop_on_signals()
    with run_servers(programs) as servers, contextlib.suppress(KeyboardInterrupt):
        variables = environment(servers)
        if command:
            return subprocess.call(command, env={**os.environ, **variables})
        for name, value in variables.items():
            print(f"export {name}={shlex.quote(value)}")
        print("# Servers are up; Ctrl-C stops them.", flush=True)
        threading.Event().wait()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
