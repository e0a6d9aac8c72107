"""A job's stored errors and logs, and selecting jobs by them. Begin with error_list.py."""
