"""Store the schedules that the code declares, and list them. jobs/schedules/ fires them."""

# These names need the models, and a project may import this package before the apps are loaded.
lazy from django_leasequeue.schedules.declarations import Declared, declare
lazy from django_leasequeue.schedules.listing import Firing, Line, lines, preview

__all__ = ["Declared", "Firing", "Line", "declare", "lines", "preview"]
