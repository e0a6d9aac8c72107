"""The cost of each kind of job: see __main__.py."""
