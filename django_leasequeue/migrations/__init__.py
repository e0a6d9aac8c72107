"""The numbered migrations, and a squashed one that stands in for them on a new database."""

from django_leasequeue.private_api.squashed_migration import use_only_on_new_databases

use_only_on_new_databases("leasequeue", "initial_squashed_0042")
