"""Run the recipe "Many jobs on few connections" of docs/reference/async.md in a real worker."""

import os
import select
import shlex
import signal
import socket
import uuid
from contextlib import ExitStack

import pytest
from django.db import connection
from django.db.models import Max

from django_leasequeue.models import Job
from tests.manual.shop import append_to_module, install_shop
from tests.settings import USES_PSYCOPG2
from tests.support import documents
from tests.support.helpers import DEADLINE, eventually
from tests.support.processes import ROOT

pytestmark = [
    pytest.mark.server,
    pytest.mark.skipif(
        connection.vendor != "postgresql" or USES_PSYCOPG2,
        reason="Requires PostgreSQL's connection pool",
    ),
]

PAGE = (ROOT / "docs/reference/async.md").read_text()
RECIPE = PAGE.partition("## Many jobs on few connections")[2].partition("\n## ")[0]
SETTINGS, TASKS = documents.blocks("python", RECIPE)
[COMMAND] = documents.blocks("console", RECIPE)
ARGUMENTS = shlex.split(COMMAND.removeprefix("$ python manage.py runjobs"))
CLOSE = "await sync_to_async(close_old_connections)()"
POOL_SIZE = 20
# The child's three, one for maintenance, and the supervisor's one and its pool of two.
WORKER_CONNECTIONS = 7

PROJECT_SETTINGS = """
from tests.settings import *

INSTALLED_APPS += ["shop"]
DATABASES["default"] |= {{"USER": "{role}", "PASSWORD": "{role}"}}
"""
# The clients of the carrier's service, which sends a status and hangs up.
SHIPPING = """
import asyncio
import socket
from contextlib import closing

async def fetch_status(order_id):
    reader, writer = await asyncio.open_connection(*{address})
    with closing(writer):
        return (await reader.read()).decode()

def fetch_status_blocking(order_id):
    with socket.create_connection({address}) as service:
        return service.makefile().read()
"""
# Both queries of a job leave state in their session, and fail if they find any.
LEAK_DETECTOR = """
from django.db import connection
from django.db.models.signals import post_init, post_save
from django.dispatch import receiver

@receiver([post_init, post_save], sender=Order)
def use_session(**kwargs):
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_setting('app.tenant', TRUE)")
        assert not cursor.fetchone()[0]
        cursor.execute("SET app.tenant = 7")
"""
PLAIN_TASKS = (
    TASKS.replace(CLOSE, "close_old_connections()")
    .replace("async def", "def")
    .replace("await ", "")
    .replace("aget(", "get(")
    .replace("asave(", "save(")
    .replace("fetch_status(", "fetch_status_blocking(")
)


class Carrier:
    """A web service on loopback, which answers only when the test tells it to."""

    def __init__(self, stack):
        self._stack, self._requests = stack, []
        self.listener = socket.create_server(("127.0.0.1", 0), backlog=500)
        stack.enter_context(self.listener).settimeout(DEADLINE)

    def wait_for_requests(self, count):
        for _ in range(count):
            self._requests.append(self._stack.enter_context(self.listener.accept()[0]))

    def answer(self, count):
        for _ in range(count):
            with self._requests.pop() as request:
                request.sendall(b"delivered")


@pytest.fixture
def carrier():
    with ExitStack() as stack:
        yield Carrier(stack)


@pytest.fixture
def role():
    """Yield a role to which the server refuses more than the pool's and the worker's sessions."""
    name = f"shop_{uuid.uuid4().hex[:8]}"
    with connection.cursor() as cursor:
        cursor.execute(
            f"CREATE ROLE {name} LOGIN PASSWORD '{name}' "
            f"CONNECTION LIMIT {POOL_SIZE + WORKER_CONNECTIONS} "
            "IN ROLE pg_read_all_data, pg_write_all_data"
        )
    yield name
    with connection.cursor() as cursor:
        cursor.execute(f"DROP ROLE {name}")


@pytest.fixture
def shop(tmp_path):
    with install_shop(tmp_path) as shop:
        yield shop


@pytest.fixture
def start(shop, carrier, role, tmp_path, worker_process):
    """Return a function that dispatches a job for each of `count` orders, and starts a worker."""
    (tmp_path / "pooled.py").write_text(PROJECT_SETTINGS.format(role=role) + SETTINGS)
    address = carrier.listener.getsockname()
    (tmp_path / "shop/shipping.py").write_text(SHIPPING.format(address=address))
    env = {
        "DJANGO_SETTINGS_MODULE": "pooled",
        "PYTHONPATH": os.pathsep.join([str(tmp_path), str(ROOT)]),
    }

    def start(tasks, count, *arguments, settings=None):
        model = shop.models.Order
        orders = model.objects.bulk_create(model(product_id=7) for _ in range(count))
        append_to_module("tasks", tasks)
        Job.objects.dispatch_many(shop.tasks.track_parcel.spec(o.pk) for o in orders)
        return worker_process(*ARGUMENTS, *arguments, settings=settings, env=env)

    return start


@pytest.mark.parametrize(
    ("tasks", "count", "arguments"),
    [(TASKS, 500, []), (PLAIN_TASKS, 50, ["--threads=50"])],
    ids=["async", "plain"],
)
def test_all_jobs_wait_at_once(start, carrier, shop, tasks, count, arguments):
    worker = start(tasks + LEAK_DETECTOR, count, *arguments)
    carrier.wait_for_requests(count)
    carrier.answer(count)
    eventually(lambda: Job.objects.filter(attempts=1).count() == count)
    assert Job.objects.filter(status="succeeded").count() == count
    assert shop.models.Order.objects.filter(status="delivered").count() == count
    worker.send(signal.SIGTERM)
    assert worker.wait() == 0
    assert "too many connections" not in worker.output
    assert "W125" not in worker.output


def test_full_pool_holds_up_tasks_but_not_leases_and_outcomes(start, carrier):
    settings = {"LEASE": 9, "SAFETY_BUFFER": 3}
    start(TASKS.replace(CLOSE, ""), 2 * POOL_SIZE, settings=settings)
    carrier.wait_for_requests(POOL_SIZE)
    eventually(lambda: Job.objects.running().count() == 2 * POOL_SIZE)
    until = Job.objects.aggregate(until=Max("processing_until"))["until"]
    renewed = Job.objects.running().filter(processing_until__gt=until)
    eventually(lambda: renewed.count() == 2 * POOL_SIZE)
    assert not select.select([carrier.listener], [], [], 0)[0]
    # A waiting job takes over the connection, so the pool stays full.
    carrier.answer(1)
    carrier.wait_for_requests(1)
    eventually(Job.objects.filter(status="succeeded", attempts=1).exists)
