"""A baseline queue in raw psycopg that claims and finishes batches, with no guarantees."""

import sys
import time

from benchmarks.peers.system import System, database_url, one_per_process
from benchmarks.record import record_start

CREATE_TABLE_SQL = """
CREATE TABLE raw_job (
    id bigserial PRIMARY KEY, status smallint NOT NULL DEFAULT 0,
    priority int NOT NULL DEFAULT 0, args jsonb NOT NULL,
    created_at timestamptz NOT NULL DEFAULT now(),
    started_at timestamptz, finished_at timestamptz
);
CREATE INDEX raw_job_ready ON raw_job (priority DESC, id) WHERE status = 0
"""
INSERT_SQL = "INSERT INTO raw_job (args) VALUES (jsonb_build_object('i', %s::bigint))"
INSERT_AND_NOTIFY_SQL = (
    f"WITH j AS ({INSERT_SQL} RETURNING id) SELECT pg_notify('raw_job', '') FROM j"
)
COPY_SQL = "COPY raw_job (args) FROM STDIN"
CLAIM = """
UPDATE raw_job SET status = 1, started_at = now() WHERE id IN (
    SELECT id FROM raw_job WHERE status = 0 ORDER BY priority DESC, id
    LIMIT %s FOR UPDATE SKIP LOCKED) RETURNING id, args
"""
FINISH = "UPDATE raw_job SET status = 2, finished_at = now() WHERE id = ANY(%s)"


class Client:
    def setup(self):
        self.open()
        self.connection.execute(CREATE_TABLE_SQL)

    def open(self):
        import psycopg

        self.connection = psycopg.connect(database_url(), autocommit=True)

    def enqueue_one(self, number):
        # The latency measure needs a NOTIFY, which is nearly free in the same statement.
        self.connection.execute(INSERT_AND_NOTIFY_SQL, (number,))

    def enqueue_many(self, numbers):
        with self.connection.cursor() as cursor, cursor.copy(COPY_SQL) as copy:
            for number in numbers:
                copy.write_row((f'{{"i": {number}}}',))


def work(batch: int) -> None:
    """Claim and run jobs until the process is killed."""
    import psycopg

    connection = psycopg.connect(database_url(), autocommit=True)
    listener = psycopg.connect(database_url(), autocommit=True)
    listener.execute("LISTEN raw_job")
    while True:
        rows = connection.execute(CLAIM, (batch,)).fetchall()
        for _, args in rows:
            record_start(args["i"])
        if rows:
            connection.execute(FINISH, ([pk for pk, _ in rows],))
            continue
        for _ in listener.notifies(timeout=1, stop_after=1):
            time.sleep(0)


SYSTEM = System(
    packages=("psycopg",),
    tables=("raw_job",),
    unfinished_sql="SELECT 1 FROM raw_job WHERE status <> 2 LIMIT 1",
    client=Client,
    configs={
        "50 at a time": one_per_process("benchmarks.peers.systems.raw_psycopg", "50")
    },
    pick_up_config="50 at a time",
    scale=10,
)

if __name__ == "__main__":
    work(int(sys.argv[1]))
