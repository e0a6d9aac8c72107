"""The management commands and their shared parts. Begin with commands/jobs.py."""
