"""Let an idle child process sleep, and wake it for new jobs. Begin with idle.py."""
