"""The list of tasks and the page of each. Begin with task_pages.py."""
