"""The project in which the functions run. Its files are in the current directory."""
