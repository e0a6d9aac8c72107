"""Count and time the runs of each task. Begin with run_counts.py."""
