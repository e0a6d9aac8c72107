"""The queries that need raw SQL or differ between databases. Begin with claims.py."""
