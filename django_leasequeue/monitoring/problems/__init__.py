"""The health checks that need queries of their own. Begin with their caller, ../health.py."""
