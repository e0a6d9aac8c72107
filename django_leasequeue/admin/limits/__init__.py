"""The page of limits, and the forms that pause a key or a task, or change its limit."""
