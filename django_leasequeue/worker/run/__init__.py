"""The execution of a single job: its task, middleware, steps, timeout and callbacks."""
