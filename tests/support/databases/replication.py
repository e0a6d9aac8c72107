"""Run a PostgreSQL primary with a streaming standby, and fail over to the standby."""

import contextlib

from django.db.backends.postgresql.base import Database

from tests.support.databases import server_programs, servers
from tests.support.databases.proxy import Proxy
from tests.support.helpers import eventually


class Standby(servers.Postgres):
    """A copy of the server at `primary_port` that streams its WAL through `link_port`."""

    def __init__(self, program, primary_port, link_port, **settings):
        source = f"host=127.0.0.1 port={link_port} user=leasequeue"
        super().__init__(program, primary_conninfo=source, **settings)
        self._primary_port = primary_port

    def prepare(self):
        backup = self.program.path.with_name("pg_basebackup")
        source = ["-h", "127.0.0.1", "-p", self._primary_port, "-U", "leasequeue"]
        options = ["--write-recovery-conf", "--checkpoint=fast", "--no-sync"]
        self.run([backup, "-D", self.data, *source, *options])


class ReplicatedPair:
    """A primary and its standby. The links to the primary are proxies that a test can break."""

    def __init__(self, stack):
        program = server_programs.find("postgres")
        [self.primary] = stack.enter_context(
            servers.run_servers([program], synchronous_commit="on")
        )
        self.client_link = Proxy("127.0.0.1", self.primary.port)
        stack.callback(self.client_link.close)
        self.replication_link = Proxy("127.0.0.1", self.primary.port)
        stack.callback(self.replication_link.close)
        self.standby = Standby(program, self.primary.port, self.replication_link.port)
        stack.callback(self.standby.stop)
        self.standby.start()

    @property
    def ports(self):
        """The ports at which clients look for a writable server, in libpq's format."""
        return f"{self.client_link.port},{self.standby.port}"

    def replicate_synchronously(self):
        """Make each commit wait for the standby."""
        query(self.primary, "ALTER SYSTEM SET synchronous_standby_names = '*'")
        query(self.primary, "SELECT pg_reload_conf()")
        state = "SELECT sync_state FROM pg_stat_replication"
        eventually(lambda: query(self.primary, state) == "sync")

    def stop_replication(self):
        """Let the standby receive all commits so far, and none after them."""
        position = query(self.primary, "SELECT pg_current_wal_insert_lsn()")
        # Commit a write, which flushes the WAL up to that position.
        query(self.primary, "SELECT pg_logical_emit_message(true, 'test', '')")
        replayed = f"SELECT pg_last_wal_replay_lsn() >= '{position}'"
        eventually(lambda: query(self.standby, replayed))
        self.replication_link.refuse()

    def count_unconfirmed_commits(self):
        """Return the number of the primary's sessions that wait for the standby."""
        waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        return query(self.primary, waiting)

    def fail_over(self, *, is_silent=False):
        """Take the primary away from its clients, and promote the standby.

        If `is_silent` is true, the primary stops answering, like a machine that has lost
        power. Otherwise its connections are closed and new ones are refused.
        """
        if is_silent:
            self.client_link.drop_traffic()
        else:
            self.client_link.refuse()
        self.replication_link.refuse()
        assert query(self.standby, "SELECT pg_promote()")


@contextlib.contextmanager
def run_replicated_pair():
    """Start and yield a ReplicatedPair that replicates asynchronously."""
    with contextlib.ExitStack() as stack:
        yield ReplicatedPair(stack)


def query(server, sql):
    """Run a statement directly on `server`, and return its first value, if any."""
    with contextlib.closing(Database.connect(f"{server.url}/postgres")) as connection:
        connection.autocommit = True
        cursor = connection.cursor()
        cursor.execute(sql)
        row = cursor.fetchone() if cursor.description else None
        return row and row[0]
