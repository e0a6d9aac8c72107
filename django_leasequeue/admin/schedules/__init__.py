"""The pages of schedules. Begin with schedule_admin.py."""
