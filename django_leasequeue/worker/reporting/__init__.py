"""A worker's logs and progress display, which never block its work. Begin with log.py."""
