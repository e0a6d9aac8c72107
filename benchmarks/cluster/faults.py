"""Injects faults into the workers and the nodes of a cluster."""

import time

from benchmarks.chaos.faults import FaultInjector
from django_leasequeue import clock

# The range of seconds for which a node is isolated, and the seconds it may take to rejoin.
ISOLATION_SECONDS, REJOIN_TIMEOUT_SECONDS = (2, 8), 240


class ClusterFaultInjector(FaultInjector):
    """Kills worker processes and, if `nodes` are given, kills or isolates one node at a time."""

    def __init__(self, workers, nodes, seed):
        super().__init__(workers, None, seed)
        self._nodes = nodes
        # The node that was killed or isolated, until it has rejoined the cluster.
        self._faulty_node = None
        self._faults = [self.kill_child, self.kill_supervisor]
        if nodes:
            self._faults += [self.kill_node, self.isolate]

    def close(self):
        """Wait for ongoing faults to end. Raise AssertionError if a node doesn't rejoin."""
        super().close()
        self._wait_for_all_nodes()

    def _wait_for_all_nodes(self):
        deadline = clock.now() + REJOIN_TIMEOUT_SECONDS
        while not all(node.is_in_cluster() for node in self._nodes):
            assert clock.now() < deadline, "A node did not rejoin the cluster."
            time.sleep(0.2)

    def kill_node(self, worker):
        """Kill a node with SIGKILL and restart it, so that it rejoins the cluster."""
        return self._inject_node_fault(self._kill)

    def isolate(self, worker):
        """Isolate a node from the cluster for a few seconds, so that it rejects all writes."""
        return self._inject_node_fault(self._isolate)

    def _inject_node_fault(self, fault):
        if self._faulty_node is not None:
            return False
        self._faulty_node = self._rng.choice(self._nodes)

        def act():
            fault(self._faulty_node)
            # Allow no other node fault until this node is back: two nodes are needed for a quorum.
            self._wait_for_all_nodes()
            self._faulty_node = None

        self._run_in_thread(act)
        return True

    def _kill(self, node):
        node.crash()
        node.restart_after_crash()

    def _isolate(self, node):
        node.isolate(True)
        time.sleep(self._rng.uniform(*ISOLATION_SECONDS))
        node.isolate(False)
