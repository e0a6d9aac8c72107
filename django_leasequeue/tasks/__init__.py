"""Tasks: the decorator, its options and their arguments."""
