"""Enforce concurrency limits, rate limits, pauses and fair shares.

concurrency.py defines the options. Begin with admission.py.

- admission.py decides which of the jobs that a claim has locked may start.
- slots.py tracks the running jobs of each concurrency key, and wakes waiting jobs.
- limit_keys.py reads the pauses and overrides that an operator has set. live/ writes them.
- window.py implements the sliding window of a rate limit.
- waiting_lines.py keeps the waiting lines for jobs with a rate limit or several concurrency
  keys. line_rows.py stores each line, and line_entries.py reads the jobs in it.
- queue_pauses.py pauses whole queues.
- shares/ lets tenants take turns.
"""
