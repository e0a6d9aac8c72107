"""The database layer, which holds all code that differs between the supported databases.

Other packages import from here and call vendor-neutral functions such as
is_transient(), so they rarely name a vendor and never an error code.

Connections are annotated as BaseDatabaseWrapper. Its type stubs lack backend-specific
attributes such as `mysql_is_mariadb`, so the lines that use one have a `type: ignore`.
"""

from django_leasequeue.db.base import MAX_WORKER_IDS_LENGTH, QUEUE_TABLE
from django_leasequeue.db.bounded_reads import (
    bounded_counts,
    earliest_times,
    find_pk_boundaries,
    finished_queue_task_pairs,
    first_match,
    first_pks,
    force_index_scans,
)
from django_leasequeue.db.claims import (
    ClaimedRow,
    ClaimTarget,
    Lane,
    RawTime,
    get_claimed_rows,
    get_lanes,
    get_lanes_and_line_delay,
    lock_due,
    start_due,
    start_locked,
)
from django_leasequeue.db.deletes import (
    can_delete_during_insert_conflict,
    delete_jobs,
    delete_related_rows,
    delete_rows,
    needs_delete_collector,
    without_dependencies,
)
from django_leasequeue.db.errors import (
    add_migration_hint,
    in_transaction,
    is_caused_by_outage,
    is_connection_lost,
    is_lock_timeout,
    is_row_rejection,
    is_sequence_behind,
    is_transient,
    is_unique_violation,
    is_unwritable,
    retry_transient,
    try_to_connect,
)
from django_leasequeue.db.holders import count_skipped, find_holder
from django_leasequeue.db.index_hints import force_index, force_index_in_writes
from django_leasequeue.db.inserts import (
    build_inserted_instance,
    build_inserted_instances,
    bulk_insert_returns_ids,
    can_update_in_order,
    first_inserted_id,
    insert_columns,
    insert_from_select,
    insert_row,
    insert_rows,
    reserve_ids,
    update_in_order,
)
from django_leasequeue.db.locks import (
    blocks_other_writers,
    bulk_update_by_id,
    exclude_ids,
    has_row_locks,
    lock_available,
    lock_if_unchanged,
    lock_rows,
    locking_read_bypasses_snapshot,
    reads_see_latest_commits,
    take_write_lock,
    update_when_unlocked,
    with_ids,
    without_index,
    write_transaction,
)
from django_leasequeue.db.meta import get_field, get_sibling_model
from django_leasequeue.db.notify import (
    ChangeDetector,
    NotifyListener,
    PooledConnectionError,
    can_listen,
    create_notify_triggers_sql,
    drop_notify_triggers_sql,
    notify_workers,
)
from django_leasequeue.db.prepared import (
    enable_prepared_statements,
    set_parameters_if_direct,
)
from django_leasequeue.db.refused_rows import (
    change_each_skipping_rejected,
    change_with_row_fallback,
    unwritable_job_ids,
)
from django_leasequeue.db.schema import (
    ExactText,
    PartialIndex,
    PartialUnique,
    add_partial_index,
    drop_partial_index,
    exact_collation,
    reset_storage_parameters_sql,
    set_storage_parameters_sql,
)
from django_leasequeue.db.settles import settle
from django_leasequeue.db.statements import (
    bulk_exists,
    can_write_without_transaction,
)
from django_leasequeue.db.timestamps import (
    DatabaseNow,
    SortableTime,
    adapt_datetime,
    clamp_datetime_sql,
    database_now,
    normalize_to_utc,
    parse_db_datetime,
)
from django_leasequeue.db.transactions import (
    NowWithLockTimeout,
    accepts_writes,
    atomic_with_lock_timeout,
    callback_name,
    on_commit,
    on_commit_before,
    with_lock_timeout,
)

# # Projects' migrations refer to these two names. All other names are internal.
__all__ = ["PartialIndex", "PartialUnique"]
