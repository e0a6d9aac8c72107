"""Task definitions: the @task decorator, task options and argument serialization."""
