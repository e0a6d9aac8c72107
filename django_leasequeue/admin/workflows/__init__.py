"""The pages that show and resume workflows and groups. Begin with workflow_page.py."""
