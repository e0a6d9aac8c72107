"""Confirm and run the actions on jobs. Begin with job_actions.py."""
