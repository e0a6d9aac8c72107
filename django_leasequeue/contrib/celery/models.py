"""The table for Celery's data that belongs to no job."""

from collections.abc import Iterable
from datetime import UTC, datetime
from hashlib import sha256
from itertools import islice
from typing import Any, ClassVar

from django.db import connections, models, router

from django_leasequeue.contrib.celery.database import reconnect_if_lost

BATCH_SIZE = 500


def _hash_key(key: str) -> str:
    # Hashing gives any key the same length, and avoids MySQL's case-insensitive comparison.
    return sha256(key.encode(errors="surrogatepass")).hexdigest()


def _get_timestamp() -> int:
    return int(datetime.now(UTC).timestamp())


class RecordManager(models.Manager["Record"]):
    """Reads and writes records like the entries of a cache, on the primary database."""

    def _get_rows(self) -> models.QuerySet["Record"]:
        return self.using(router.db_for_write(self.model))

    @reconnect_if_lost
    def put(self, values: dict[str, Any], seconds: float | None) -> None:
        """Store JSON values by key for `seconds`, or forever if that is None."""
        rows = self._get_rows()
        expires = None if seconds is None else _get_timestamp() + int(seconds)
        needs_target = connections[
            rows.db
        ].features.supports_update_conflicts_with_target
        records = [Record(_hash_key(key), values[key], expires) for key in values]
        rows.bulk_create(
            # A consistent order prevents deadlocks.
            sorted(records, key=lambda record: record.key),
            batch_size=BATCH_SIZE // 2,
            update_conflicts=True,
            update_fields=["value", "expires"],
            unique_fields=["key"] if needs_target else [],
        )

    def get_values(self, keys: Iterable[str]) -> dict[str, Any]:
        """Return the values of those keys that exist and haven't expired."""
        values, now, remaining = {}, _get_timestamp(), iter(keys)
        while batch := {_hash_key(key): key for key in islice(remaining, BATCH_SIZE)}:
            rows = self._get_rows().filter(key__in=batch)
            for key, value, expires in rows.values_list("key", "value", "expires"):
                if expires is None or expires >= now:
                    values[batch[key]] = value
        return values

    def get_value(self, key: str) -> Any:
        """Return the value of a key, or None."""
        return self.get_values([key]).get(key)

    def discard(self, *keys: str) -> None:
        """Delete the records of those keys that exist."""
        remaining = iter(sorted(map(_hash_key, keys)))
        while batch := list(islice(remaining, BATCH_SIZE)):
            self._get_rows().filter(key__in=batch).delete()

    def delete_expired(self) -> None:
        """Delete the expired records, in batches."""
        expired = self._get_rows().filter(expires__lt=_get_timestamp())
        while keys := list(expired.values_list("key", flat=True)[:BATCH_SIZE]):
            expired.filter(key__in=keys).delete()


class Record(models.Model):
    """A value that Celery stores outside a task's run.

    Examples are a saved group, a revocation, and the state of a task that was never
    sent because an earlier task of its chain failed. An ordinary task needs no record.
    """

    key = models.CharField(primary_key=True, max_length=64)
    value = models.JSONField()
    # A Unix timestamp, or NULL if the record never expires.
    expires = models.BigIntegerField(null=True, db_index=True)

    objects: ClassVar[RecordManager] = RecordManager()

    class Meta:
        default_permissions = ()

    def __str__(self) -> str:
        return self.key
