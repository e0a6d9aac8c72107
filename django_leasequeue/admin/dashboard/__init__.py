"""The dashboard and its charts. Begin with dashboard.py."""
