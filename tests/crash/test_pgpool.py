"""Check W133 and its advice, with a real Pgpool-II in front of a primary and a stale standby."""

import signal

import pytest
from django.conf import settings
from django.core.checks import run_checks
from django.core.management import call_command

from tests import tasks
from tests.support.databases import server_programs
from tests.support.databases.private_server import override_default_database
from tests.support.databases.servers import Server, free_port
from tests.support.helpers import eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(settings.DATABASE != "postgres", reason="Uses PostgreSQL"),
]
DATABASE = {"NAME": "postgres", "USER": "leasequeue", "HOST": "127.0.0.1"}


class Pgpool(Server):
    kind = "pgpool"
    stop_signal = signal.SIGINT

    def prepare(self):
        (self.base / "pcp.conf").touch()

    def command(self):
        config = {
            "backend_clustering_mode": "streaming_replication",
            "listen_addresses": "127.0.0.1",
            "port": self.port,
            "socket_dir": self.base,
            "unix_socket_directories": self.base,  # The name since version 4.4.
            "pcp_listen_addresses": "127.0.0.1",
            "pcp_port": free_port(),
            "pcp_socket_dir": self.base,
            "pid_file_name": self.base / "pid",
            "logdir": self.base,
            "pool_passwd": "",
            "num_init_children": 4,
            "sr_check_user": "leasequeue",
            **self.settings,
        }
        file = self.base / "pgpool.conf"
        file.write_text("".join(f"{key} = '{config[key]}'\n" for key in config))
        return [self.program.path, "-n", "-f", file, "-F", self.base / "pcp.conf"]

    def is_ready(self):
        return "successfully started" in self.log.read_text()


@pytest.fixture
def program():
    try:
        return server_programs.find_pgpool()
    except server_programs.ServerMissing as missing:
        pytest.skip(str(missing))


@pytest.fixture
def backends(program):
    """Yield the settings with which Pgpool-II prefers a standby that gets no new rows."""
    from tests.support.databases.replication import query, run_replicated_pair

    with run_replicated_pair() as pair:
        with override_default_database(**DATABASE, PORT=pair.primary.port):
            call_command("migrate", "leasequeue", verbosity=0)
        position = query(pair.primary, "SELECT pg_current_wal_flush_lsn()")
        replayed = f"SELECT pg_last_wal_replay_lsn() >= '{position}'"
        eventually(lambda: query(pair.standby, replayed))
        query(pair.standby, "SELECT pg_wal_replay_pause()")
        state = "SELECT pg_get_wal_replay_pause_state()"
        eventually(lambda: query(pair.standby, state) == "paused")
        yield {
            "backend_hostname0": "127.0.0.1",
            "backend_port0": pair.primary.port,
            "backend_weight0": 0,
            "backend_hostname1": "127.0.0.1",
            "backend_port1": pair.standby.port,
            "backend_weight1": 1,
        }


@pytest.mark.parametrize(
    ("config", "is_safe"),
    [
        ({}, False),
        ({"load_balance_mode": "off"}, True),
        ({"app_name_redirect_preference_list": "shop:primary"}, True),
    ],
)
def test_w133_warns_if_cancel_misses_new_jobs(
    program, backends, request, config, is_safe
):
    pgpool = Pgpool(program, **backends, **config)
    request.addfinalizer(pgpool.stop)
    pgpool.start()
    options = {"application_name": "shop"}
    with override_default_database(**DATABASE, PORT=pgpool.port, OPTIONS=options):
        ids = [message.id for message in run_checks(databases=["default"])]
        assert ("leasequeue.W133" not in ids) is is_safe
        assert tasks.add.dispatch(1, 2).job.cancel() is is_safe
