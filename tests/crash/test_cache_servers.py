"""The rules for cache clients, with real workers and real cache servers.

Each test is a rule. It runs with each backend, and in each place where a job's code runs.
Add a new rule here before you change worker/connections/cache_clients.py.
"""

import os
import time
from contextlib import ExitStack

import pytest

from django_leasequeue.models import Job
from tests.support.cache_servers import Memcached, Redis, Sentinel, running
from tests.support.databases.server_programs import ServerMissing
from tests.support.helpers import eventually
from tests.support.tasks import cache_tasks as tasks
from tests.support.tasks.cache_tasks import PLACES, TENANTS

BACKLOG = 200
SETTINGS_TEMPLATE = """
from tests.settings import *

CACHES = {caches!r}
"""


def start_servers(backend, stack):
    """Return the server that stores the backend's values, and the backend's entry in CACHES."""
    pytest.importorskip("django_redis" if backend == "sentinel" else backend)
    is_memcached = backend.startswith("py")
    server = stack.enter_context(running(Memcached() if is_memcached else Redis()))
    address = f"127.0.0.1:{server.port}"
    entry = {
        "BACKEND": {
            "redis": "django.core.cache.backends.redis.RedisCache",
            "pymemcache": "django.core.cache.backends.memcached.PyMemcacheCache",
            "pylibmc": "django.core.cache.backends.memcached.PyLibMCCache",
        }.get(backend, "django_redis.cache.RedisCache"),
        "LOCATION": address if is_memcached else f"redis://{address}",
    }
    if backend == "sentinel":
        # This client adds an entry to its OPTIONS when it first connects.
        sentinel = stack.enter_context(running(Sentinel(server)))
        entry["LOCATION"] = "redis://main/0"
        entry["OPTIONS"] = {
            "CLIENT_CLASS": "django_redis.client.SentinelClient",
            "CONNECTION_FACTORY": "django_redis.pool.SentinelConnectionFactory",
            "SENTINELS": [("127.0.0.1", sentinel.port)],
        }
    return server, entry


@pytest.fixture(params=["redis", "django_redis", "sentinel", "pymemcache", "pylibmc"])
def backend(request):
    return request.param


@pytest.fixture
def start_server():
    """Yield start_servers(), and stop the servers afterwards."""

    def start(backend):
        try:
            return start_servers(backend, stack)
        except ServerMissing as missing:
            pytest.skip(str(missing))

    with ExitStack() as stack:
        yield start


@pytest.fixture
def start_worker(start_server, worker_process, settings, tmp_path):
    """Return a function that runs a worker with a copy of a cache for each place."""

    def start(entry, capacity):
        settings.LEASEQUEUE = tasks.SETTINGS
        caches = {name: {"KEY_PREFIX": name} | entry for name in ["default", *PLACES]}
        (tmp_path / "cached.py").write_text(SETTINGS_TEMPLATE.format(caches=caches))
        paths = filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")])
        env = {"DJANGO_SETTINGS_MODULE": "cached", "PYTHONPATH": os.pathsep.join(paths)}
        limits = [f"--threads={capacity}", f"--async-tasks={capacity}"]
        worker_process(*limits, settings=tasks.SETTINGS, env=env)

    return start


@pytest.fixture
def server(backend, start_server, start_worker):
    """Return the backend's server, and run a worker that uses it."""
    server, entry = start_server(backend)
    start_worker(entry, len(TENANTS))
    return server


def run(specs):
    """Dispatch jobs, and return the result or the error message of each."""
    ids = [job.pk for job, _ in Job.objects.dispatch_many(specs)]
    jobs = Job.objects.filter(pk__in=ids).order_by("pk")
    eventually(lambda: jobs.finished().count() == len(ids))
    return [job.errors[0]["message"] if job.errors else job.result for job in jobs]


def echo(place, value, **options):
    return tasks.spec(tasks.echo, tasks.aecho, place, value, **options)


def run_tenants(place):
    """Run a job for each tenant at once, so that each thread or coroutine has a client."""
    chosen = tasks.echo_tenant, tasks.aecho_tenant
    return run(tasks.spec(*chosen, place, tenant) for tenant in TENANTS)


def test_prefix_belongs_to_the_job_that_set_it(server):
    results = {place: run_tenants(place) for place in PLACES}
    assert results == dict.fromkeys(PLACES, TENANTS)
    # The next job reads no tenant's value.
    specs = [tasks.spec(tasks.load, tasks.aload, place) for place in PLACES]
    assert run(specs) == [None] * len(PLACES)


def test_job_succeeds_a_second_after_a_restart(server):
    for place in PLACES:
        run_tenants(place)
    server.crash()
    server.restart_after_crash()
    results = run(echo(place, "stored", delay=1.05) for place in PLACES)
    assert dict(zip(PLACES, results, strict=True)) == dict.fromkeys(PLACES, "stored")


def test_only_memcached_server_is_not_skipped_after_an_outage(
    start_server, start_worker
):
    server, entry = start_server("pymemcache")
    start_worker(entry | {"OPTIONS": {"retry_attempts": 0}}, 1)
    server.crash()
    assert "stored" not in run(
        echo(place, "stored", max_attempts=1) for place in PLACES
    )
    server.restart_after_crash()
    results = run(echo(place, "stored", delay=1.05) for place in PLACES)
    assert results == ["stored"] * len(PLACES)


def test_memcached_fails_over_although_jobs_are_rare(start_server, start_worker):
    servers = {}
    for _ in range(2):
        server, entry = start_server("pymemcache")
        servers[entry["LOCATION"]] = server
    hasher = pytest.importorskip("pymemcache").HashClient(servers).hasher
    servers[hasher.get_node(":1:key")].crash()
    options = {"retry_attempts": 1}
    start_worker(
        entry | {"LOCATION": list(servers), "KEY_PREFIX": "", "OPTIONS": options}, 1
    )
    for _ in range(4):
        results = run(
            echo(place, "stored", delay=1.05, max_attempts=1) for place in PLACES
        )
    assert dict(zip(PLACES, results, strict=True)) == dict.fromkeys(PLACES, "stored")


def test_backlog_reuses_connections(server, backend):
    excess = {}
    for place in PLACES:
        before, started = server.count_connections(), time.monotonic()
        assert run([echo(place, "stored")] * BACKLOG) == ["stored"] * BACKLOG
        seconds = time.monotonic() - started
        # Each count opens a connection too.
        opened = server.count_connections() - before - 1
        if backend.startswith("py"):
            allowed = len(TENANTS) * (2 + int(seconds))
        else:
            # Sentinel's client has two pools, and Sentinel itself connects twice.
            allowed = 2 * len(TENANTS) + 2
        if opened > allowed:
            excess[place] = opened
    assert excess == {}
