"""Map each test in Django 6.1's tests/tasks/ to its equivalent in this test suite.

Django's tests run against its built-in backends, and this package's backend must behave
the same way. SUITE maps each upstream file to its tests, and each of those to the
equivalent test here or to the reason why there is none.

SUITE also covers the tests of the database backend in django-tasks, except for those
about its tables, command options and locks, where this package has its own design.
tests/unit/backend/test_django_suite.py checks that the local tests named here exist.
"""

from typing import NamedTuple


class NotPorted(NamedTuple):
    """An upstream test that has no equivalent in this suite."""

    reason: str


_TASK_TESTS = {
    "test_using_correct_backend": "tasks::test_default_backend_is_leasequeue",
    "test_task_decorator": "tasks::test_decorator_returns_lease_task",
    "test_enqueue_task": "tasks::test_enqueue",
    "test_enqueue_task_async": "tasks::test_enqueue",
    "test_enqueue_with_invalid_argument": "tasks::test_non_json_arguments_are_rejected",
    "test_aenqueue_with_invalid_argument": "tasks::test_non_json_arguments_are_rejected",
    "test_using_priority": "tasks::test_using_does_not_modify_original_task",
    "test_using_queue_name": "tasks::test_using_does_not_modify_original_task",
    "test_using_run_after": "tasks::test_using_does_not_modify_original_task",
    "test_using_unknown_backend": "tasks::test_using_unknown_or_unimportable_backend",
    "test_using_missing_backend": "tasks::test_using_unknown_or_unimportable_backend",
    "test_using_creates_new_instance": "tasks::test_using_returns_copy",
    "test_chained_using": "tasks::test_using_can_be_chained",
    "test_refresh_result": "tasks::test_refresh_of_unchanged_result",
    "test_naive_datetime": "tasks::test_run_after_must_be_aware",
    "test_invalid_priority": "tasks::test_priority_range",
    "test_unknown_queue_name": "tasks::test_queue_name_is_validated_against_backend",
    "test_call_task": "tasks::test_call_runs_the_function",
    "test_call_task_async": "tasks::test_call_runs_the_function",
    "test_call_async_task": "tasks::test_call_runs_the_function",
    "test_call_async_task_sync": "tasks::test_call_runs_the_function",
    "test_get_result": "tasks::test_get_result_by_task_or_backend",
    "test_get_result_async": "tasks::test_get_result_by_task_or_backend",
    "test_get_missing_result": "tasks::test_get_result_with_unknown_id",
    "test_get_incorrect_result": "tasks::test_get_result_of_other_task_raises_mismatch",
    "test_get_incorrect_result_async": "tasks::test_get_result_of_other_task_raises_mismatch",
    "test_invalid_function": "tasks::test_only_module_level_functions_can_be_tasks",
    "test_get_backend": "tasks::test_task_get_backend",
    "test_name": "tasks::test_name_and_path",
    "test_module_path": "tasks::test_name_and_path",
    "test_pickle_task": "tasks::test_pickled_tasks",
    "test_unpickle_arbitrary_string": "tasks::test_unpickling_non_task_path_fails",
    "test_unpickle_non_task_object": "tasks::test_unpickling_non_task_path_fails",
    "test_pickle_task_result": "tasks::test_pickled_results",
    "test_no_backends": "tasks::test_enqueue_without_backends",
    "test_task_error_invalid_exception": "tasks::test_invalid_exception_class_path",
    "test_task_error_unknown_module": "tasks::test_invalid_exception_class_path",
    "test_takes_context_without_taking_context": "tasks::test_takes_context_requires_parameter",
    "test_run_after_in_decorator": "tasks::test_decorator_rejects_run_after",
}
_IMMEDIATE_BACKEND_TESTS = {
    "test_using_correct_backend": "tasks::test_default_backend_is_leasequeue",
    "test_enqueue_task": "runs::test_one_worker_runs_django_and_leasequeue_tasks",
    "test_enqueue_task_async": "runs::test_one_worker_runs_django_and_leasequeue_tasks",
    "test_catches_exception": "runs::test_exception_fails_result",
    "test_throws_keyboard_interrupt": NotPorted(
        "An exception in a task must not stop the worker. It counts as a failed attempt: "
        "runs::test_exception_fails_result."
    ),
    "test_complex_exception": "runs::test_nested_exception",
    "test_complex_return_value": "runs::test_non_json_return_value_fails_without_retry",
    "test_result": "runs::test_one_worker_runs_django_and_leasequeue_tasks",
    "test_result_async": "runs::test_one_worker_runs_django_and_leasequeue_tasks",
    "test_cannot_get_result": NotPorted(
        "This backend supports it: tasks::test_get_result_by_task_or_backend."
    ),
    "test_cannot_refresh_result": NotPorted(
        "This backend supports it: tasks::test_refresh_of_unchanged_result."
    ),
    "test_cannot_pass_run_after": NotPorted(
        "This backend supports it: runs::test_run_after_and_priority."
    ),
    "test_enqueue_logs": "runs::test_django_tasks_logging",
    "test_failed_logs": "runs::test_django_tasks_logging",
    "test_successful_task_no_none_in_logs": "runs::test_django_tasks_logging",
    "test_takes_context": "runs::test_context_attributes",
    "test_context": "runs::test_context_attributes",
    "test_validate_on_enqueue": "tasks::test_task_is_revalidated_on_enqueue",
    "test_validate_on_aenqueue": "tasks::test_task_is_revalidated_on_enqueue",
    "test_doesnt_wait_until_transaction_commit_by_default": "runs::test_in_a_transaction",
}
_DUMMY_BACKEND_TESTS = {
    "test_using_correct_backend": "tasks::test_default_backend_is_leasequeue",
    "test_enqueue_task": "tasks::test_enqueue",
    "test_enqueue_task_async": "tasks::test_enqueue",
    "test_get_result": "tasks::test_get_result_by_task_or_backend",
    "test_get_result_async": "tasks::test_get_result_by_task_or_backend",
    "test_refresh_result": "runs::test_one_worker_runs_django_and_leasequeue_tasks",
    "test_refresh_result_async": "runs::test_context_in_async_task",
    "test_get_missing_result": "tasks::test_get_result_with_unknown_id",
    "test_enqueue_logs": "tasks::test_enqueue_is_logged",
    "test_errors": "tasks::test_enqueue",
    "test_validate_disallowed_async_task": "tasks::test_async_task_is_rejected_if_unsupported",
    "test_check": "tasks::test_backend_passes_checks",
    "test_takes_context": "tasks::test_enqueue_task_with_context",
    "test_clear": "tasks::test_get_result_of_deleted_job",
    "test_validate_on_enqueue": "tasks::test_task_is_revalidated_on_enqueue",
    "test_validate_on_aenqueue": "tasks::test_task_is_revalidated_on_enqueue",
    "test_doesnt_wait_until_transaction_commit_by_default": "runs::test_in_a_transaction",
}
_CUSTOM_BACKEND_TESTS = {
    "test_using_correct_backend": "options::test_backend_options_apply_to_all_its_tasks",
    "test_enqueue_async_task_on_non_async_backend": (
        "tasks::test_async_task_is_rejected_if_unsupported"
    ),
    "test_backend_does_not_support_priority": (
        "tasks::test_priority_is_rejected_if_unsupported"
    ),
    "test_options": "options::test_backend_options_apply_to_all_its_tasks",
    "test_no_enqueue": NotPorted(
        "This tests BaseTaskBackend, whose enqueue() is abstract."
    ),
    "test_custom_task_default_values": "options::test_options_in_the_decorator",
    "test_custom_task_with_custom_values": "options::test_options_in_the_decorator",
    "test_custom_task_with_standard_and_custom_values": (
        "options::test_conflicting_timeouts_for_same_function_are_rejected"
    ),
    "test_custom_task_invalid_kwarg": "options::test_unknown_option_is_rejected",
}
_DATABASE_BACKEND_TESTS = {
    "test_using_correct_backend": "tasks::test_default_backend_is_leasequeue",
    "test_enqueue_task": "tasks::test_enqueue",
    "test_enqueue_task_async": "tasks::test_enqueue",
    "test_get_result": "tasks::test_get_result_by_task_or_backend",
    "test_get_result_async": "tasks::test_get_result_by_task_or_backend",
    "test_refresh_result": "runs::test_one_worker_runs_django_and_leasequeue_tasks",
    "test_refresh_result_async": "runs::test_context_in_async_task",
    "test_get_missing_result": "tasks::test_get_result_with_unknown_id",
    "test_async_get_missing_result": "tasks::test_get_result_with_unknown_id",
    "test_invalid_uuid": "tasks::test_get_result_with_unknown_id",
    "test_async_invalid_uuid": "tasks::test_get_result_with_unknown_id",
    "test_meaning_of_life_view": "tasks::test_get_result_by_task_or_backend",
    "test_get_result_from_different_request": "tasks::test_get_result_by_task_or_backend",
    "test_invalid_task_path": "options::test_get_result_resolves_only_registered_tasks",
    "test_missing_task_path": "options::test_get_result_resolves_only_registered_tasks",
    "test_check": "tasks::test_backend_passes_checks",
    "test_database_backend_app_missing": "checks::test_e401_app_not_installed",
    "test_priority_range_check": NotPorted(
        "Priorities are checked by dispatch, not by the table: tasks::test_priority_range."
    ),
    "test_doesnt_wait_until_transaction_commit": "runs::test_in_a_transaction",
    "test_wait_until_transaction_commit": NotPorted(
        "Django did not adopt ENQUEUE_ON_COMMIT: a job is stored in the caller's "
        "transaction, and becomes visible when that commits."
    ),
    "test_wait_until_transaction_by_default": NotPorted(
        "Django did not adopt ENQUEUE_ON_COMMIT."
    ),
    "test_task_specific_enqueue_on_commit": NotPorted(
        "Django did not adopt ENQUEUE_ON_COMMIT."
    ),
    "test_enqueue_logs": "tasks::test_enqueue_is_logged",
    "test_run_enqueued_task": "runs::test_one_worker_runs_django_and_leasequeue_tasks",
    "test_batch_processes_all_tasks": "runs::test_one_worker_runs_django_and_leasequeue_tasks",
    "test_no_tasks": NotPorted(
        "Covered by the worker's tests: tests/database/management/commands/test_runjobs.py."
    ),
    "test_doesnt_process_different_queue": "runs::test_worker_runs_only_selected_queues",
    "test_process_all_queues": "runs::test_one_worker_runs_django_and_leasequeue_tasks",
    "test_failing_task": "runs::test_exception_fails_result",
    "test_complex_exception": "runs::test_nested_exception",
    "test_doesnt_process_different_backend": NotPorted(
        "Workers select jobs by queue. A backend only determines how they are enqueued."
    ),
    "test_unknown_backend": NotPorted("runjobs has no --backend."),
    "test_incorrect_backend": NotPorted("runjobs has no --backend."),
    "test_negative_interval": NotPorted("runjobs has no --interval."),
    "test_infinite_interval": NotPorted("runjobs has no --interval."),
    "test_fractional_interval": NotPorted("runjobs has no --interval."),
    "test_run_after": "runs::test_run_after_and_priority",
    "test_run_after_priority": "runs::test_run_after_and_priority",
    "test_verbose_logging": "runs::test_django_tasks_logging",
    "test_worker_doesnt_exit": "runs::test_task_calling_exit_does_not_stop_worker",
    "test_worker_with_locked_rows": NotPorted(
        "Covered by the tests of claims: tests/concurrency/jobs/leases/test_claim.py."
    ),
}
SUITE = {
    "test_tasks.py": _TASK_TESTS,
    "test_immediate_backend.py": _IMMEDIATE_BACKEND_TESTS,
    "test_dummy_backend.py": _DUMMY_BACKEND_TESTS,
    "test_custom_backend.py": _CUSTOM_BACKEND_TESTS,
    "django-tasks: test_database_backend.py": _DATABASE_BACKEND_TESTS,
}
FILES = {
    "tasks": "tests/database/backend/test_backend_tasks.py",
    "runs": "tests/database/backend/test_backend_runs.py",
    "options": "tests/database/backend/test_backend_options.py",
    "checks": "tests/unit/backend/test_checks.py",
}


def main():
    """Print how many upstream tests have an equivalent, and the reason for each that has none."""
    for file, tests in SUITE.items():
        omitted = {
            name: entry for name, entry in tests.items() if isinstance(entry, NotPorted)
        }
        print(f"{file}: {len(tests) - len(omitted)} of {len(tests)}")
        for name, entry in omitted.items():
            print(f"    {name}: {entry.reason}")


if __name__ == "__main__":
    main()
