"""Count failures and group them by cause. Begin with error_groups.py."""
