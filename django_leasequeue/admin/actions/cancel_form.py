"""The admin form that offers to terminate running jobs when they are cancelled."""

from typing import Any

from django import forms
from django.utils.translation import gettext_lazy as _

from django_leasequeue.jobs.actions.wording import TERMINATION_WARNING


class JobCancelForm(forms.Form):
    terminate = forms.BooleanField(
        label=_("Terminate running jobs that don't stop"),
        help_text=_(TERMINATION_WARNING),
        required=False,
    )

    @property
    def changes(self) -> dict[str, Any]:
        """The keyword arguments for cancel()."""
        return {"terminate": True} if self.cleaned_data["terminate"] else {}
