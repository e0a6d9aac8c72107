"""Explain why a job is waiting, or why it has ended.

Begin with why.py, which has the sentences. causes.py names the causes and reads their data,
and obstacles.py lists the conditions under which a claim skips a pending job.
"""
