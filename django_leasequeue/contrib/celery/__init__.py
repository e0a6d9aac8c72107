"""A bridge that makes this queue the broker and result backend of a Celery app.

Celery's own code builds each message and runs each task. See docs/reference/celery.md.

- Sending: transport.py receives a message from Celery, and sending.py dispatches it as
  a job. messages.py defines how the job holds the message.
- Running: for each Celery task, registration.py registers a task of this package with
  the same name, its "counterpart". run/running.py passes its jobs to Celery's tracer.
- Ending: canvas/ending.py stores a canvas's next step with the job's outcome, and
  run/interrupted.py reports crashes and hard time limits to Celery.
- Results: backend.py reads a task's state from its job.
- Remote control: control.py revokes tasks, and inspection.py answers inspect().
- Periodic tasks are in beat/, and the system checks in checks/.

The bridge uses only the public names of django_leasequeue.
"""
