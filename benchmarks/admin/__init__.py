"""Benchmark of each admin page with a million jobs, compared with a thousand jobs."""
