"""Fire and edit schedules. See docs/reference/schedules.md.

A tick is a time at which a schedule is due. The model is in models/schedule.py. cron() and every(),
the values of the task option `schedule`, are in tasks/recurrence.py. Begin with firing.py.
"""
