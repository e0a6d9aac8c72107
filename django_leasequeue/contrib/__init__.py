"""Optional apps that connect the queue to other packages."""
