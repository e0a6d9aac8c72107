"""Building blocks that all operations on a job's row share. Begin with row_updates.py."""
