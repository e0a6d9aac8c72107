"""Proxy models that add pages to the admin's index, which only lists models."""

from django.utils.translation import gettext_lazy as _

from django_leasequeue.models.queue import Queue


class Dashboard(Queue):
    """The index's link to the dashboard."""

    class Meta:  # pyright: ignore[reportIncompatibleVariableOverride]
        proxy = True
        verbose_name = verbose_name_plural = _("Dashboard")
        default_permissions = ()


class ErrorList(Queue):
    """The index's link to the failures by cause."""

    class Meta:  # pyright: ignore[reportIncompatibleVariableOverride]
        proxy = True
        verbose_name = verbose_name_plural = _("errors")
        default_permissions = ()


class GroupList(Queue):
    """The index's link to the list of groups. Its name differs from that of users' groups."""

    class Meta:  # pyright: ignore[reportIncompatibleVariableOverride]
        proxy = True
        verbose_name = verbose_name_plural = _("job groups")
        default_permissions = ()


class LimitList(Queue):
    """The index's link to the list of limits."""

    class Meta:  # pyright: ignore[reportIncompatibleVariableOverride]
        proxy = True
        verbose_name = verbose_name_plural = _("limits")
        default_permissions = ()


class TaskList(Queue):
    """The index's link to the list of tasks."""

    class Meta:  # pyright: ignore[reportIncompatibleVariableOverride]
        proxy = True
        verbose_name = verbose_name_plural = _("tasks")
        default_permissions = ()
