"""The pages of queues. Begin with queue_admin.py."""
