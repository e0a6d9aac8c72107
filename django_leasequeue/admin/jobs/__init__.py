"""JobAdmin and the pages of one job. Begin with job_admin.py."""
