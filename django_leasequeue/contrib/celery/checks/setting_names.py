"""Classify each of Celery's settings by what the bridge does with it.

The names are the current ones. Celery maps its old names, such as CELERYD_CONCURRENCY, to them.
"""


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


def _with_hint(text: str, hint: str) -> dict[str, str]:
    return dict.fromkeys(text.split(), hint)


_PRELOAD_HINT = (
    "Use it with LEASEQUEUE['PRELOAD'], so that new processes start quickly."
)
# Celery's own code applies these settings, or the bridge does.
HONOURED = _names(
    """
    accept_content enable_utc imports include timezone
    beat_cron_starting_deadline beat_schedule
    result_accept_content result_backend result_backend_always_retry
    result_backend_base_sleep_between_retries_ms result_backend_max_retries
    result_backend_max_sleep_between_retries_ms result_backend_transport_options
    result_cache_max result_chord_expires result_chord_join_timeout result_chord_retry_interval
    result_compression result_expires result_extended result_failure_expires result_serializer
    security_cert_store security_certificate security_digest security_key security_key_password
    task_acks_late task_acks_on_failure task_acks_on_failure_or_timeout task_acks_on_timeout
    task_allow_error_cb_on_chord_header task_always_eager task_annotations task_compression
    task_create_missing_queue_exchange_type task_create_missing_queues task_default_exchange
    task_default_exchange_type task_default_priority task_default_queue task_default_rate_limit
    task_default_routing_key task_eager_propagates task_ignore_result
    task_inherit_parent_priority task_queues task_reject_on_worker_lost task_remote_tracebacks
    task_repr_maxlevels task_retry_on_worker_lost task_routes task_serializer
    task_soft_time_limit task_store_eager_result task_store_errors_even_if_ignored
    task_time_limit task_track_started
    worker_deduplicate_successful_tasks worker_disable_rate_limits
    """
)
# The settings of Celery's result backends, which work as before.
RESULT_BACKEND_PREFIXES = (
    "arangodb_",
    "azureblockblob_",
    "cache_",
    "cassandra_",
    "cosmosdbsql_",
    "couchbase_",
    "database_",
    "elasticsearch_",
    "gcs_",
    "mongodb_",
    "redis_",
    "s3_",
)
# These have checks of their own.
CHECKED_SEPARATELY = _names(
    "beat_scheduler broker_host broker_read_url broker_transport broker_url broker_write_url"
)
# These tune a broker, or a part of Celery that doesn't run, and don't change what tasks do.
WITHOUT_EFFECT = _names(
    """
    beat_max_loop_interval beat_remote_control_max_tick_age beat_schedule_filename
    beat_sync_every
    broker_channel_error_retry broker_connection_max_retries broker_connection_retry
    broker_connection_retry_on_startup broker_connection_timeout broker_failover_strategy
    broker_heartbeat broker_heartbeat_checkrate broker_native_delayed_delivery_queue_type
    broker_pool_acquire_timeout broker_pool_limit
    control_exchange control_queue_durable control_queue_exclusive control_queue_expires
    control_queue_ttl
    event_exchange event_queue_durable event_queue_exclusive event_queue_expires
    event_queue_prefix event_queue_ttl event_serializer
    result_exchange result_exchange_type result_persistent
    task_create_missing_queue_type task_default_delivery_mode task_default_queue_type
    task_publish_retry task_publish_retry_policy task_queue_max_priority
    worker_detect_quorum_queues worker_disable_prefetch worker_enable_prefetch_count_reduction
    worker_enable_soft_shutdown_on_idle worker_eta_task_limit worker_lost_wait
    worker_pool_putlocks worker_prefetch_multiplier worker_proc_alive_timeout worker_state_db
    worker_timer_precision
    """
)
# The settings that are not honoured, each with the hint for its warning.
NOT_HONOURED = {
    **_with_hint(
        "broker_login_method broker_password broker_port broker_use_ssl broker_user broker_vhost",
        "Jobs are stored through Django's database connection, which DATABASES configures.",
    ),
    "broker_transport_options": (
        "Remove these options, which are for another broker. LEASEQUEUE['LEASE'] replaces "
        "visibility_timeout, and 'runjobs --queues' takes queues in strict order."
    ),
    **_with_hint(
        "beat_enable_remote_control worker_enable_remote_control worker_pool_restarts",
        "Workers take no remote commands. Use 'manage.py jobs workers', 'pausequeue' and signals.",
    ),
    **_with_hint(
        "task_send_sent_event worker_send_task_events",
        "No events are sent, so Flower shows nothing. Use the admin and the metrics.",
    ),
    "task_protocol": "Only protocol 2 can be sent. Remove the setting.",
    **_with_hint(
        "worker_agent worker_consumer worker_timer",
        "Celery's worker doesn't run. Use LEASEQUEUE['MIDDLEWARE'] or the signal worker_started.",
    ),
    "worker_autoscaler": "A worker has a fixed size. Set LEASEQUEUE['PROCESSES'].",
    "worker_cancel_long_running_tasks_on_connection_loss": (
        "A job keeps running while its worker reconnects. See LEASEQUEUE['LEASE']."
    ),
    "worker_concurrency": "Set LEASEQUEUE['PROCESSES'], or pass 'runjobs --processes'.",
    "worker_direct": "Give each worker a queue of its own with 'runjobs --queues'.",
    **_with_hint(
        """
        worker_hijack_root_logger worker_log_color worker_log_datefmt worker_log_format
        worker_task_log_datefmt worker_task_log_format
        """,
        "Configure Django's LOGGING setting.",
    ),
    "worker_max_memory_per_child": (
        f"Pass 'runjobs --max-memory', which counts MiB, not KiB. {_PRELOAD_HINT}"
    ),
    "worker_max_tasks_per_child": f"Pass 'runjobs --max-jobs'. {_PRELOAD_HINT}",
    **_with_hint(
        "worker_pool worker_pool_start_method",
        "Jobs run in child processes. Set LEASEQUEUE['PROCESSES'] and LEASEQUEUE['THREADS'].",
    ),
    **_with_hint(
        "worker_redirect_stdouts worker_redirect_stdouts_level",
        "A task's output goes to the worker's own stdout and stderr.",
    ),
    "worker_soft_shutdown_timeout": "Set LEASEQUEUE['SHUTDOWN_TIMEOUT'].",
}
# HONOURED settings that the result backend leasequeue:// ignores.
NOT_HONOURED_BY_JOB_BACKEND = {
    "result_backend_transport_options": "These options are for another result backend.",
    "result_compression": "Results are stored uncompressed, so that the admin can show them.",
    "result_failure_expires": "Set LEASEQUEUE['RETENTION'] for failed jobs.",
}
# Values of NOT_HONOURED settings that ask for what a worker does anyway.
EQUIVALENT_VALUES = {
    "worker_enable_remote_control": False,
    "worker_hijack_root_logger": False,
    "worker_log_color": False,
    "worker_pool_start_method": "spawn",
    "worker_redirect_stdouts": False,
}


def is_classified(name: str) -> bool:
    """Return whether this module lists a setting."""
    return name.startswith(RESULT_BACKEND_PREFIXES) or any(
        name in names
        for names in (HONOURED, CHECKED_SEPARATELY, WITHOUT_EFFECT, NOT_HONOURED)
    )
