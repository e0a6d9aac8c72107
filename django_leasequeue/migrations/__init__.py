"""The numbered migrations, and a squashed one that stands in for them on a new database."""

from django_leasequeue.private_api.squashed_migration import squash_on_new_databases

squash_on_new_databases()
