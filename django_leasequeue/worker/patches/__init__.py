"""The functions of other libraries that are wrapped while a process runs jobs.

Begin with install.py. docs/reference/patches.md lists each patch with its reason.
"""
