"""Check the example of docs/reference/coming_from.md.

tests/database/repository/test_coming_from_tables.py runs the rows of its tables.
"""


def test_django_tasks_db_settings_example(manual):
    page = manual("reference/coming_from.md")
    after, update = page.blocks("django-tasks-db")
    compile(update.code, page.name, "exec")
    exec(after.code, namespace := {})
    assert {
        alias: config["BACKEND"] for alias, config in namespace["TASKS"].items()
    } == {
        "default": "django_leasequeue.backend.LeaseQueueBackend",
        "old": "django_tasks_db.DatabaseBackend",
    }
