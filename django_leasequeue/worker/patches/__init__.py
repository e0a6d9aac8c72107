"""The functions of other libraries that are wrapped while a process runs jobs.

run/install_patches.py installs them.
docs/reference/patches.md lists each patch with its reason.
"""
