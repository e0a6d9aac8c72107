"""The form that confirms a pause, a resume, an override or a reset."""

from typing import Any, NamedTuple

from django import forms
from django.utils.translation import gettext_lazy as _

from django_leasequeue.admin.pauses import ParsedField, PauseDetailsForm
from django_leasequeue.monitoring.limit_advice import OVERRIDE_NOTICE
from django_leasequeue.utils.parsing import parse_duration, parse_whole_number


class LimitAction(NamedTuple):
    """A method of `LimitKey.objects`: its arguments after the key, and its texts."""

    fields: tuple[str, ...]
    label: Any
    explanation: Any
    # A pause is reported by pause_each().
    done: Any = ""
    unchanged: Any = ""
    logged: str = ""


ACTIONS = {
    "pause": LimitAction(
        ("reason", "until"),
        _("Pause"),
        _(
            "No job with this key starts until the pause ends. Running jobs continue, and new "
            "jobs wait."
        ),
    ),
    "resume": LimitAction(
        (),
        _("End the pause"),
        _(
            "The waiting jobs start as fast as their limits allow. To let them out slowly, "
            "override the limit first."
        ),
        _("“%(key)s” was resumed."),
        _("“%(key)s” was not paused."),
        "Resumed.",
    ),
    "override": LimitAction(
        ("limit", "per", "reason"),
        _("Override"),
        OVERRIDE_NOTICE,
        _("The limit of “%(key)s” was set to %(limit)s."),
        _("“%(key)s” already has this override. To change its reason, reset it first."),
        "Set the limit to %(limit)s.",
    ),
    "reset": LimitAction(
        ("per",),
        _("Reset"),
        _("The jobs obey their own limits again. A pause stays."),
        _("The limit of “%(key)s” was reset."),
        _("“%(key)s” had no such override."),
        "Reset the limit.",
    ),
}


class LimitForm(forms.Form):
    """The arguments of one action. The key and the period are hidden if `initial` has them."""

    # Don't strip whitespace, since keys are compared exactly.
    key = forms.CharField(
        label=_("Key"),
        strip=False,
        help_text=_("A concurrency key, a rate’s key, or task:NAME."),
        widget=forms.TextInput({"list": "leasequeue-keys"}),
    )
    limit = ParsedField(
        parse_whole_number,
        label=_("Limit"),
        widget=forms.TextInput({"inputmode": "numeric"}),
    )
    per = ParsedField(
        parse_duration,
        label=_("Period"),
        required=False,
        help_text=_("A rate’s period in seconds, or 0 for a concurrency key."),
    )
    reason = PauseDetailsForm.base_fields["reason"]
    until = PauseDetailsForm.base_fields["duration"]

    def __init__(self, action: LimitAction, data: Any, initial: dict[str, str]) -> None:
        super().__init__(data, initial=initial)
        self.fields = {name: self.fields[name] for name in ("key", *action.fields)}
        for name in self.fields.keys() & initial.keys():
            # The posted value is ignored, since a page alters line breaks and bidi controls.
            self.fields[name].disabled = True
            self.fields[name].widget = forms.HiddenInput()
            self.fields[name].help_text = ""
