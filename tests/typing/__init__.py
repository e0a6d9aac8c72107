"""Static type checks of the public API.

These modules are never executed. mypy and pyright check them together with the package,
as they would check a user's project that has django-stubs. An unnecessary `type:
ignore` is also an error, so a signature that degrades to Any is detected.
"""
