"""Store, rebuild and hide the arguments and results of tasks. Begin with arguments.py."""
