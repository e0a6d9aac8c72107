"""Keep polls cheap while an old snapshot retains dead rows, and find the snapshot's holder.

Begin with stamps.py for PostgreSQL, and with slow_locks.py for MySQL and MariaDB.
"""
