"""One run of a job: its task, middleware, outcome and callbacks. Begin with lifecycle.py."""
