"""Task definitions: the @task decorator, task options and argument serialization.

Begin with decorator.py. options.py validates a task, and job_spec.py one dispatch of it.
"""
