"""The list of jobs, with its filters and search. Begin with job_list.py."""
