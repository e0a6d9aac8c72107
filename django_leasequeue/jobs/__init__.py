"""What happens to a job's row: one file for each change. Every write is guarded and counted."""
