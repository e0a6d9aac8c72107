"""Run Celery's tasks in a worker. Begin with running.py."""
