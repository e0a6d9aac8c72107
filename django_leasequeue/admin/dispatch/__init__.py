"""The pages that start a task by hand. Begin with dispatch_page.py."""
