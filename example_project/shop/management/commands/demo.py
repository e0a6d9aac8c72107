"""The demo command: creates the shop's database, runs its jobs and prints a summary."""

import os
import secrets
import signal
import sys
import textwrap
import time
from datetime import timedelta
from pathlib import Path

from django.conf import settings
from django.contrib.auth import get_user_model
from django.core.management import BaseCommand, CommandError, call_command
from django.db import connection
from shop.demo.figures import (
    ORDERS,
    PAYMENT_REPORTS,
    SKIPPED,
    collect_figures,
    find_inconsistencies,
)
from shop.demo.processes import IS_WINDOWS, exit_on_signals, wait_for, worker
from shop.models import Order, Product, SalesReport, Stocktake, WholesaleOrder
from shop.orders import (
    CardDeclined,
    decide_wholesale_order,
    payment_reported,
    place_order,
    place_wholesale_order,
)
from shop.tasks import build_report, take_stock

from django_leasequeue.models import Job

PRODUCTS = {"Teapot": "34.00", "Cup": "9.50", "Saucer": "5.25", "Spoon": "3.10"}
STOCK_PER_PRODUCT = 500
DECLINED_ORDERS = 2
KILL_AFTER_SHELVES = 5  # The worker is killed after counting this many shelves.


class Command(BaseCommand):
    help = "Makes a new database, runs jobs on it, kills a worker, and counts what happened."

    def handle(self, **options):
        started = time.monotonic()
        with exit_on_signals():
            self.create_database()
            self.take_orders()
            self.kill_worker_during_job()
            self.follow_wholesale_order()
            self.run_remaining_jobs()
        self.print_summary(time.monotonic() - started)
        self.print_admin_login()

    def create_database(self):
        database = Path(connection.settings_dict["NAME"])
        self.log = database.with_suffix(".log")
        self.write_heading("1", "A new database")
        connection.close()
        for file in (database, f"{database}-wal", f"{database}-shm", self.log):
            Path(file).unlink(missing_ok=True)
        call_command("migrate", verbosity=0)
        Product.objects.bulk_create(
            Product(name=name, price=price, stock=STOCK_PER_PRODUCT)
            for name, price in PRODUCTS.items()
        )
        self.write_line(f"{display_path(database)}: SQLite, migrated.")

    def take_orders(self):
        self.write_heading(
            "2", f"{ORDERS} orders, each in one transaction with its jobs"
        )
        products = list(Product.objects.all())
        declined = 0
        for number in range(ORDERS + DECLINED_ORDERS):
            product = products[number % len(products)]
            card = "valid" if number < ORDERS else "expired"
            try:
                place_order(
                    f"customer{number}@example.com", product, number % 3 + 1, card=card
                )
            except CardDeclined:
                declined += 1
        self.write_line(
            f"{declined} more had an expired card: rolled back, their jobs with them."
        )
        for _ in range(PAYMENT_REPORTS):
            for order in Order.objects.all():
                payment_reported(order)
        self.write_line(
            f"Each payment is reported {PAYMENT_REPORTS} times, and each report asks for the "
            "receipt"
        )
        self.write_line(f"again: {SKIPPED} dispatches that find its job already there.")

    def kill_worker_during_job(self):
        self.write_heading("3", "A worker is killed in the middle of a job")
        if IS_WINDOWS:
            self.write_line("Skipped on Windows, where a worker has no supervisor.")
            take_stock.dispatch(Stocktake.objects.create().pk)
            return
        stocktake = Stocktake.objects.create(blocked_after=KILL_AFTER_SHELVES)
        job = take_stock.dispatch(stocktake.pk).job
        with worker("--queues", "stocktake", log=self.log) as running:
            self.write_line(f"$ manage.py {running.command}")

            def blocked():
                stocktake.refresh_from_db()
                return stocktake.counted == KILL_AFTER_SHELVES

            running.wait_for(blocked, "the blocked shelf is reached")
            killed_pid, shelves = stocktake.pid, stocktake.shelves
            os.kill(killed_pid, signal.SIGKILL)
            killed_at = time.monotonic()
            self.write_line(
                f"Process {killed_pid} has counted {KILL_AFTER_SHELVES} of {shelves} "
                "shelves: SIGKILL."
            )

            def taken_over():
                stocktake.refresh_from_db()
                return stocktake.pid != killed_pid

            running.wait_for(taken_over, "the job is recovered")
            seconds = time.monotonic() - killed_at
            stocktake.blocked_after = None
            stocktake.save(update_fields=["blocked_after"])
            running.wait_for(lambda: is_finished(job), "the job is finished")
            self.write_line(
                f"Process {stocktake.pid} claimed the recovered job {seconds:.1f} s later "
                "and counted the rest."
            )
            running.stop()

    def follow_wholesale_order(self):
        self.write_heading(
            "4", "One job for an order's whole life: steps, an approval, a sleep"
        )
        order = WholesaleOrder(
            email="cafe@example.com",
            product=Product.objects.get(name="Cup"),
            quantity=200,
            return_period=timedelta(seconds=1),
        )
        place_wholesale_order(order)
        job = order.job
        with worker("--queues", "wholesale", log=self.log) as running:
            self.write_line(f"$ manage.py {running.command}")
            causes = running.wait_for(
                lambda: [cause for cause in job.why() if cause.kind == "awaits_signal"],
                "the job waits for the approval",
            )
            self.write_wrapped("job.why(): ", causes[0])
            decide_wholesale_order(order, approved=True, by="admin")
            self.write_line(
                "The order is approved. Its return period is one second, not 14 days."
            )
            running.wait_for(lambda: is_finished(job), "the order is closed")
            running.stop()
        self.write_line("job.timeline(), without the claims:")
        for event in job.timeline():
            if event.kind not in ("claimed", "more_claims", "due"):
                self.write_wrapped(f"  {event.at:%H:%M:%S}  ", event)

    def run_remaining_jobs(self):
        self.write_heading("5", "Everything else is run")
        build_report.dispatch(SalesReport.objects.create().pk)
        self.write_line(
            f"{Job.objects.due().count()} jobs are due: bookings, receipts, and a report "
            "that fails twice."
        )
        # `--drain` exits when no job is due, and the report's retry may not be due yet.
        while Job.objects.pending().exists():
            wait_for(lambda: Job.objects.due().exists(), "the report's next attempt")
            with worker("--drain", log=self.log) as running:
                running.wait_for_exit()

    def print_summary(self, seconds):
        self.write_heading("6", "What happened")
        results = collect_figures()
        for figure in results:
            style = self.style.SUCCESS
            if figure.actual != figure.expected:
                style = self.style.ERROR
            number = style(f"{figure.actual:>5}")
            self.write_line(f"{figure.name:<11}{number}  {figure.description}")
        self.write_line(f"{'seconds':<11}{seconds:>5.1f}  for all of it")
        problems = [
            f"{figure.name} is {figure.actual}, not {figure.expected}"
            for figure in results
            if figure.actual != figure.expected
        ]
        problems += find_inconsistencies(STOCK_PER_PRODUCT * len(PRODUCTS))
        if problems:
            raise CommandError(f"Unexpected results: {'; '.join(problems)}.")

    def print_admin_login(self):
        password = secrets.token_urlsafe(9)
        get_user_model().objects.create_superuser("admin", password=password)
        manage = f"{display_path(sys.executable)} {display_path(settings.BASE_DIR / 'manage.py')}"
        self.write_heading("7", "Look at the jobs in the admin")
        self.write_line(f"$ {manage} runserver")
        self.write_line(f"http://127.0.0.1:8000/admin/ as admin, password {password}")
        self.write_line(f"The workers' log is in {display_path(self.log)}.")

    def write_heading(self, number, title):
        self.stdout.write(f"\n{self.style.MIGRATE_HEADING(f'{number}  {title}')}")

    def write_line(self, text):
        self.stdout.write(f"   {text}")
        self.stdout.flush()

    def write_wrapped(self, label, sentence):
        indent = " " * len(label)
        for line in textwrap.wrap(f"{label}{sentence}", 76, subsequent_indent=indent):
            self.write_line(line)


def is_finished(job):
    job.refresh_from_db()
    return job.is_final


def display_path(path):
    """Return the path relative to the working directory if it is inside it, else unchanged."""
    path, directory = Path(path), Path.cwd()
    return str(path.relative_to(directory) if path.is_relative_to(directory) else path)
