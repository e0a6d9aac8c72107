"""Tests for the shop. They run jobs in the test process, without a worker.

$ python example_project/manage.py test shop
"""

from datetime import timedelta
from decimal import Decimal
from unittest import mock

from django.contrib.auth.models import User
from django.db import DatabaseError
from django.test import TestCase
from django.urls import reverse
from shop.models import Order, Product, SalesReport, Stocktake, WholesaleOrder
from shop.orders import (
    CardDeclined,
    decide_wholesale_order,
    payment_reported,
    place_order,
)
from shop.tasks import book_stock, build_report, send_receipt, take_stock

from django_leasequeue import Snooze
from django_leasequeue.testing import (
    assert_dispatched,
    assert_idempotent,
    capture_jobs,
    moving_clock,
    run_jobs,
    simulate_crash,
    simulate_lost_lease,
    simulate_shutdown,
)


class ShopTests(TestCase):
    def setUp(self):
        self.tea = Product.objects.create(name="Tea", price=Decimal("4.50"), stock=10)

    def order(self, card="valid"):
        return place_order("ann@example.com", self.tea, 2, card=card)

    def test_order_books_stock_and_sends_receipt(self):
        with capture_jobs() as jobs:
            order = self.order()
        assert_dispatched(book_stock, [order.pk], jobs=jobs, times=1)
        assert_dispatched(send_receipt, [order.pk], jobs=jobs, queue="mail")
        run_jobs()
        order.refresh_from_db()
        self.tea.refresh_from_db()
        self.assertEqual((order.bookings, order.receipts), (1, 1))
        self.assertEqual(self.tea.stock, 8)

    def test_declined_card_rolls_back_order_and_jobs(self):
        with capture_jobs() as jobs, self.assertRaises(CardDeclined):
            self.order(card="expired")
        self.assertEqual(jobs, [])
        self.assertFalse(Order.objects.exists())

    def test_duplicate_payment_report_sends_one_receipt(self):
        order = self.order()
        run_jobs()
        self.assertEqual(payment_reported(order).outcome, "skipped")
        self.assertEqual(run_jobs(), [])

    def test_report_succeeds_on_third_attempt(self):
        self.order()
        report = SalesReport.objects.create()
        job = build_report.dispatch(report.pk).job
        run_jobs(through=timedelta(seconds=1))
        job.refresh_from_db()
        self.assertEqual((job.attempts, job.result), (3, "1 orders, 9.00 in all"))

    def test_book_stock_is_idempotent(self):
        order = self.order()
        assert_idempotent(book_stock, [order.pk])
        order.refresh_from_db()
        self.assertEqual(order.bookings, 1)

    def test_stocktake_resumes_after_crash(self):
        stocktake = Stocktake.objects.create(shelves=3)
        take_stock.dispatch(stocktake.pk)
        with simulate_crash(after="shelves"):
            run_jobs()
        stocktake.refresh_from_db()
        self.assertEqual((stocktake.counted, stocktake.tries), (3, 2))

    def test_deploy_repeats_no_shelf(self):
        take_stock.dispatch(Stocktake.objects.create(shelves=3).pk)
        with (
            mock.patch("shop.tasks.count_shelf") as count,
            simulate_shutdown(after="shelves"),
        ):
            runs = run_jobs()
        self.assertEqual([run.word for run in runs], ["given back", "succeeded"])
        self.assertEqual([call.args[1] for call in count.call_args_list], [1, 2, 3])

    def test_stocktake_stops_when_lease_is_lost(self):
        stocktake = Stocktake.objects.create(shelves=3)
        take_stock.dispatch(stocktake.pk)
        with simulate_lost_lease():
            lost, second = run_jobs()
        self.assertEqual((lost.word, second.word), ("lost", "succeeded"))
        self.assertEqual(second.job.result, 3)


class WholesaleOrderTests(TestCase):
    def setUp(self):
        self.tea = Product.objects.create(name="Tea", price=Decimal("4.50"), stock=100)
        self.client.force_login(User.objects.create_superuser("manager"))
        self.client.post(
            reverse("admin:shop_wholesaleorder_add"),
            {
                "email": "cafe@example.com",
                "product": self.tea.pk,
                "quantity": 40,
                "return_period": "14 days",
            },
        )
        self.order = WholesaleOrder.objects.get()

    def run_action(self, action):
        return self.client.post(
            reverse("admin:shop_wholesaleorder_changelist"),
            {"action": action, "_selected_action": self.order.pk},
            follow=True,
        )

    def assert_order(self, status, *, stock):
        self.order.refresh_from_db()
        self.tea.refresh_from_db()
        self.assertEqual((self.order.status, self.tea.stock), (status, stock))

    def test_approved_order_is_shipped_and_closed_after_return_period(self):
        with moving_clock():
            run_jobs(through=timedelta(days=2))
            self.assert_order("reserved", stock=60)
            self.assertContains(self.run_action("approve"), "was approved")
            run_jobs(through=timedelta(days=13))
            self.assert_order("shipped", stock=60)
            run_jobs(through=timedelta(days=2))
        self.assert_order("closed", stock=60)
        self.assertEqual(
            (self.order.approved, self.order.decided_by), (True, "manager")
        )

    def test_declined_order_returns_its_stock(self):
        run_jobs()
        self.assertContains(self.run_action("decline"), "was declined")
        run_jobs()
        self.assert_order("declined", stock=100)

    def test_only_true_approves_an_order(self):
        self.order.job.signal("approval", "no")
        run_jobs()
        self.assert_order("declined", stock=100)

    def test_order_expires_without_decision(self):
        run_jobs(through=timedelta(days=4))
        self.assertContains(self.run_action("approve"), "no longer awaits")
        self.assert_order("expired", stock=100)
        self.assertIsNone(self.order.approved)

    def test_late_approval_is_refused_while_job_is_unfinished(self):
        with moving_clock():
            run_jobs()
            with mock.patch.object(WholesaleOrder, "expire", side_effect=Snooze(86400)):
                run_jobs(through=timedelta(days=3, hours=1))
            self.assertContains(self.run_action("approve"), "no longer awaits")
            run_jobs(through=timedelta(days=2))
        self.assert_order("expired", stock=100)
        self.assertIsNone(self.order.approved)

    def test_first_decision_wins_even_before_job_starts(self):
        self.run_action("approve")
        self.assertContains(self.run_action("decline"), "no longer awaits")
        run_jobs()
        self.assert_order("shipped", stock=60)
        self.assertIs(self.order.approved, True)

    def test_approval_that_is_not_recorded_is_not_sent(self):
        run_jobs()
        with (
            mock.patch.object(self.order, "save", side_effect=DatabaseError),
            self.assertRaises(DatabaseError),
        ):
            decide_wholesale_order(self.order, approved=True, by="manager")
        run_jobs()
        self.assert_order("reserved", stock=60)

    def test_approval_survives_crash(self):
        self.run_action("approve")
        with simulate_crash(after="approval"):
            run_jobs()
        self.assert_order("shipped", stock=60)

    def test_repeated_step_reserves_stock_once(self):
        self.order.reserve()  # As by a worker that died before it recorded the step.
        run_jobs()
        self.assert_order("reserved", stock=60)
