"""A project that combines the queue with apps that patch the ORM. See test_other_apps.py."""
