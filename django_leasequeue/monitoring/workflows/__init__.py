"""Read groups and workflows for the admin and the commands. Begin with workflow_graph.py."""
