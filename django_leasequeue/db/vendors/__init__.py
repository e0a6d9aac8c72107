"""Each database's SQL for the statements that every job needs. Begin with base.py."""
