"""Runs a Galera cluster of three MariaDB servers on one machine.

Each node stores all data, accepts writes and replicates a transaction at COMMIT. If two
transactions changed the same row, the later COMMIT fails.
"""

import contextlib
import os
import signal
from pathlib import Path

from tests.support.databases import server_programs, servers
from tests.support.databases.server_programs import Galera

CLUSTER_SIZE = 3
SETTINGS = {
    "binlog_format": "ROW",
    "innodb_autoinc_lock_mode": "2",
    "innodb_buffer_pool_size": "64M",
    "innodb_log_file_size": "32M",
    "wsrep_cluster_name": "leasequeue",
    "wsrep_node_address": "127.0.0.1",
    "wsrep_on": "ON",
    "wsrep_slave_threads": "4",
    "wsrep_sst_method": "rsync",
}
# causal_read_timeout is how long a read may wait for the other nodes' commits.
PROVIDER_OPTIONS = {"gcache.size": "32M", "repl.causal_read_timeout": "PT5M"}
# Used when no faults are injected, so that a busy machine doesn't get a node evicted.
LONG_TIMEOUT_OPTIONS = {
    "evs.suspect_timeout": "PT1M",
    "evs.inactive_timeout": "PT2M",
    "gmcast.peer_timeout": "PT1M",
}


class Node(servers.MariaDB):
    """A cluster node. The first one bootstraps the cluster; the others join their `peers`."""

    def __init__(self, program, galera: Galera, long_timeouts: bool):
        super().__init__(program, False, **SETTINGS)
        self.galera = galera
        self.provider = PROVIDER_OPTIONS | (
            LONG_TIMEOUT_OPTIONS if long_timeouts else {}
        )
        self.peers: list[Node] = []
        self.group_port, self.ist_port, self.sst_port = (
            servers.free_port() for _ in range(3)
        )

    def prepare(self):
        """Create the data directory. A joining node starts empty and copies its peers' data."""
        if self.peers:
            self.run(["mkdir", self.data])
        else:
            super().prepare()

    def command(self):
        host = "127.0.0.1"
        peer_addresses = ",".join(f"{host}:{peer.group_port}" for peer in self.peers)
        group = {
            "gmcast.listen_addr": f"tcp://{host}:{self.group_port}",
            "ist.recv_addr": f"{host}:{self.ist_port}",
            **self.provider,
        }
        galera_args = [
            f"--wsrep-provider={self.galera.library}",
            "--wsrep-provider-options="
            + ";".join(f"{k}={v}" for k, v in group.items()),
            f"--wsrep-cluster-address=gcomm://{peer_addresses}",
            f"--wsrep-sst-receive-address={host}:{self.sst_port}",
        ]
        base_args = super().command()
        if self.peers:
            # A joining node copies the user accounts with the data, so it needs no init file.
            base_args = [arg for arg in base_args if "--init-file" not in str(arg)]
        return [*base_args, *galera_args]

    def environment(self):
        env = super().environment()
        if self.galera.programs is None:
            return env
        # The state transfer scripts call programs that a local install keeps beside the server.
        bin_dir = Path(self.program.path).parent.parent / "bin"
        path = (
            f"{self.galera.programs}:{bin_dir}:{env.get('PATH', os.defpath)}:/usr/sbin"
        )
        return {**env, "PATH": path, "LD_LIBRARY_PATH": str(self.galera.libraries)}

    def is_ready(self):
        return super().is_ready() and self.is_in_cluster()

    def is_in_cluster(self):
        """Return whether the node is synced with the cluster and accepts queries."""
        with contextlib.suppress(Exception):
            rows = self.query(
                "SELECT variable_value FROM information_schema.global_status "
                "WHERE variable_name IN ('wsrep_ready', 'wsrep_local_state_comment')"
            )
            return {value for (value,) in rows} == {"ON", "Synced"}
        return False

    def read_latest(self, cursor):
        """Make each read of this session wait for the other nodes' commits."""
        cursor.execute("SET SESSION wsrep_sync_wait = 1")

    def crash(self):
        """Kill the server and any state transfer programs that it has started."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def isolate(self, isolated: bool):
        """Disconnect this node from the cluster, or reconnect it if `isolated` is false."""
        option = f"gmcast.isolate={int(isolated)}"
        self.query("SET GLOBAL wsrep_provider_options = %s", [option])

    def count_conflicts(self):
        """Return how many of this node's transactions the cluster has refused."""
        rows = self.query(
            "SHOW GLOBAL STATUS WHERE variable_name IN "
            "('wsrep_local_cert_failures', 'wsrep_local_bf_aborts')"
        )
        return sum(int(value) for _, value in rows)


@contextlib.contextmanager
def run_cluster(
    galera: Galera, size: int = CLUSTER_SIZE, *, long_timeouts: bool = False
):
    """Start a cluster and yield its nodes. Raise ServerFailed if a node doesn't start.

    With `long_timeouts`, an unresponsive node is evicted after a minute instead of a
    few seconds.
    """
    program = server_programs.find("mariadb")
    nodes = [Node(program, galera, long_timeouts) for _ in range(size)]
    try:
        for number, node in enumerate(nodes):
            node.peers = nodes[:number]
            node.start()
        for node in nodes:
            # After a restart, any node (even the first) must join the remaining nodes.
            node.peers = [peer for peer in nodes if peer is not node]
        yield nodes
    finally:
        for node in reversed(nodes):
            node.stop()
