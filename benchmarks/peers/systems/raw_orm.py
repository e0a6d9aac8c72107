"""Benchmark adapter for the queryset-based baseline queue in benchmarks.floors."""

from benchmarks.peers.system import System, one_per_process


class Client:
    def open(self):
        from benchmarks.models import FloorJob

        self.model = FloorJob

    def enqueue_one(self, number):
        self.model.objects.create(args={"number": number})

    def enqueue_many(self, numbers):
        jobs = [self.model(args={"number": number}) for number in numbers]
        self.model.objects.bulk_create(jobs)


SYSTEM = System(
    packages=("Django", "psycopg"),
    tables=("benchmarks_floorjob",),
    unfinished_sql="SELECT 1 FROM benchmarks_floorjob WHERE status <> 2 LIMIT 1",
    client=Client,
    configs={"50 at a time": one_per_process("benchmarks.floors", "orm")},
    pick_up_config="50 at a time",
    settings={},
    scale=5,
)
