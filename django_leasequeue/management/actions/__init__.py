"""The subcommands of `manage.py jobs` that write. Begin with job_actions.py."""
