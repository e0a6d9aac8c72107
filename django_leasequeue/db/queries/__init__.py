"""Run the statements of each operation, where the ORM won't do. Begin with claims.py."""
