"""Run MySQL servers as a multi-primary Group Replication cluster on this machine.

Each node stores all data and accepts writes. Row locks exist only on the node that took
them. If transactions on two nodes changed the same row, the later COMMIT fails.
"""

import contextlib
import uuid
from concurrent.futures import ThreadPoolExecutor

from tests.support.databases import server_programs, servers

SETTINGS = {
    "enforce_gtid_consistency": "ON",
    "gtid_mode": "ON",
    "innodb_buffer_pool_size": "64M",
    # A killed node can't rejoin if its tables lack commits that its binary log has.
    "innodb_flush_log_at_trx_commit": "1",
    "innodb_redo_log_capacity": "32M",
    "log_bin": "binlog",
    "plugin_load_add": "group_replication.so",
    "relay_log": "relay",
    "report_host": "127.0.0.1",
    # A node must not accept writes before it has joined. Joining turns this off.
    "super_read_only": "ON",
    # The nodes talk through their client ports. The other stack listens on all interfaces.
    "group_replication_communication_stack": "MYSQL",
    "group_replication_enforce_update_everywhere_checks": "ON",
    "group_replication_recovery_get_public_key": "ON",
    "group_replication_recovery_reconnect_interval": "1",
    "group_replication_single_primary_mode": "OFF",
    "group_replication_start_on_boot": "OFF",
}
# Used when no faults are injected, so that a busy machine doesn't get a node expelled.
LONG_TIMEOUT_SETTINGS = {"group_replication_member_expel_timeout": "120"}


class Node(servers.MySQL):
    """A member of the group. It is read-only until join() has returned."""

    def __init__(self, program, **settings):
        super().__init__(program, False, **SETTINGS | settings)
        self.peers: list[Node] = []

    def join(self, *, bootstrap=False):
        """Join the group of `peers`, or create it, and wait until the node is online."""
        seeds = ",".join(f"127.0.0.1:{peer.port}" for peer in self.peers)
        self.query(
            "SET GLOBAL group_replication_local_address = %s,"
            " GLOBAL group_replication_group_seeds = %s,"
            " GLOBAL group_replication_bootstrap_group = %s",
            [f"127.0.0.1:{self.port}", seeds, int(bootstrap)],
        )
        self.query("START GROUP_REPLICATION USER = 'leasequeue'")
        self.query("SET GLOBAL group_replication_bootstrap_group = OFF")
        if not self.wait_until(self.is_in_cluster):
            raise servers.ServerFailed(f"A node did not join:\n{self.log_tail()}")

    def is_in_cluster(self):
        """Return whether the node has caught up with its group and accepts writes."""
        with contextlib.suppress(Exception):
            return self.query(
                "SELECT member_state, @@read_only"
                " FROM performance_schema.replication_group_members"
                " WHERE member_id = @@server_uuid"
            ) == [("ONLINE", 0)]
        return False

    def restart_after_crash(self):
        """Restart a crashed node and make it join its group again."""
        super().restart_after_crash()
        # The others refuse the node until they have expelled its previous process.
        self.wait_until(lambda: not self.peers[0].has_member(self))
        self.join()

    def has_member(self, node):
        """Return whether this node counts `node` as a member of the group."""
        members = "SELECT member_port FROM performance_schema.replication_group_members"
        return (node.port,) in self.query(members)

    def isolate(self, isolated: bool):
        """Make this node leave the group, or join it again if `isolated` is false."""
        if isolated:
            self.query("STOP GROUP_REPLICATION")
        else:
            self.join()

    def read_latest(self, cursor):
        """Make each statement of this session wait for the other nodes' commits."""
        cursor.execute("SET SESSION group_replication_consistency = 'BEFORE'")

    def count_conflicts(self):
        """Return how many of this node's transactions the group has refused."""
        return self.query(
            "SELECT count_transactions_local_rollback"
            " FROM performance_schema.replication_group_member_stats"
            " WHERE member_id = @@server_uuid"
        )[0][0]


@contextlib.contextmanager
def run_cluster(size=3, *, long_timeouts=False, **settings):
    """Start a group and yield its nodes. Raise ServerFailed if a node doesn't start.

    With `long_timeouts`, an unresponsive node is expelled after two minutes instead of
    ten seconds. `settings` override the servers' configuration variables.
    """
    program = server_programs.find("mysql")
    settings |= {"group_replication_group_name": uuid.uuid4()}
    settings |= LONG_TIMEOUT_SETTINGS if long_timeouts else {}
    nodes = [Node(program, server_id=n + 1, **settings) for n in range(size)]
    try:
        with ThreadPoolExecutor() as pool:
            list(pool.map(Node.start, nodes))
        for node in nodes:
            node.peers = [peer for peer in nodes if peer is not node]
            node.join(bootstrap=node is nodes[0])
        yield nodes
    finally:
        for node in nodes:
            # Leaving the group in good order takes several seconds for each node.
            if node.process is not None:
                node.crash()
            node.stop()
