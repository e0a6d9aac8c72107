"""Access to the private and undocumented names of Django, asgiref and psycopg.

A new release of these libraries may rename them or change their meaning, so the rest of the package
calls the functions here. tests/support/private_names.py lists each name with its test.
"""
