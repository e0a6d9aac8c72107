"""The subcommands of `manage.py jobs` that only read. Begin with job_reports.py."""
