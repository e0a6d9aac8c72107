"""The worker's child process, which claims and runs jobs. Begin with loop.py."""
