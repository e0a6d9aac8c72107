"""The worker's parent process, which manages child processes and runs no jobs itself."""
