"""The actions that a person takes on jobs: cancel, change, retry and remove.

Begin with cancel.py, the shortest. The admin and the commands call the same functions.
"""
