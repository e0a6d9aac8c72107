"""A project with the queue and other apps that patch the ORM. See test_other_apps.py."""
