"""The speed of jobs with concurrency keys, rates or predecessors, relative to plain jobs."""
