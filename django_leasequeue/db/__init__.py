"""All that differs between the databases, and nothing else.

Other packages import from here and ask by meaning ("may this statement run again?"), so that they
hardly ever name a vendor, and never an error number.

Connections are annotated as BaseDatabaseWrapper. Its stubs lack what a single backend adds, such as
`mysql_is_mariadb`, so the lines that use such an attribute have a `type: ignore`.
"""

from django_leasequeue.db.base import QUEUES, WORKER_IDS
from django_leasequeue.db.bounded_reads import (
    bounded_counts,
    earliest_times,
    finished_kinds,
    first_keys,
    first_match,
    indexes_only,
    key_ranges,
)
from django_leasequeue.db.claims import (
    ClaimedRow,
    ClaimTarget,
    Lane,
    RawTime,
    claimed_rows,
    lanes,
    lanes_and_lines,
    lock_due,
    start_due,
    start_locked,
)
from django_leasequeue.db.deletes import (
    delete,
    delete_leftovers,
    keys_go_freely,
    others_see_deletes,
    remove,
    without_dependencies,
)
from django_leasequeue.db.errors import (
    comes_of_outage,
    in_transaction,
    is_connection_lost,
    is_lock_wait,
    is_refusal,
    is_sequence_behind,
    is_transient,
    is_unwritable,
    is_violation,
    retry_transient,
    saying_what_to_migrate,
    try_to_connect,
)
from django_leasequeue.db.holders import count_skipped, find_holder
from django_leasequeue.db.index_hints import force_index, force_index_in_writes
from django_leasequeue.db.inserts import (
    bulk_insert_returns_ids,
    can_update_in_order,
    first_inserted_id,
    insert_columns,
    insert_from,
    insert_row,
    insert_rows,
    inserted,
    inserted_alike,
    reserve_ids,
    update_in_order,
)
from django_leasequeue.db.locks import (
    but_for,
    has_row_locks,
    keeps_others_out,
    lock_available,
    lock_if_unchanged,
    lock_rows,
    locking_read_is_fresh,
    reads_are_fresh,
    take_write_lock,
    update_each,
    update_free,
    with_ids,
    without_index,
    write_transaction,
)
from django_leasequeue.db.meta import get_field, get_sibling_model
from django_leasequeue.db.notify import (
    ChangeDetector,
    Listener,
    SharedSession,
    can_listen,
    no_notify_statements,
    notify_statements,
    notify_workers,
)
from django_leasequeue.db.prepared import prepare_statements, set_on_own_session
from django_leasequeue.db.refused_rows import (
    apart_if_refused,
    around_refusals,
    unwritable_jobs,
)
from django_leasequeue.db.schema import (
    Exactly,
    PartialIndex,
    PartialUnique,
    add_partial_index,
    drop_partial_index,
    exact_collation,
    storage_statements,
    usual_storage_statements,
)
from django_leasequeue.db.settles import settle
from django_leasequeue.db.statements import (
    can_write_without_transaction,
    which_have_rows,
)
from django_leasequeue.db.timestamps import (
    DatabaseNow,
    SortableTime,
    database_now,
    loaded_time,
    read_time,
    readable_time,
    stored_time,
)
from django_leasequeue.db.transactions import (
    BoundedNow,
    bounded_transaction,
    callback_name,
    on_commit,
    on_commit_before,
    takes_writes,
    waiting_at_most,
)

# Migrations of projects have these names. The others are for this package alone.
__all__ = ["PartialIndex", "PartialUnique"]
