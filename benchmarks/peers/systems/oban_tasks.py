"""The benchmark task for Oban, whose worker imports this module by name."""

from oban import worker

from benchmarks.harness.record import record_start


@worker(queue="default")
class Noop:
    async def process(self, job):
        record_start(job.args["i"])
