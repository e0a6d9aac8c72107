"""Task modules that tests list in TASK_MODULES. Workers find tests.tasks without that."""
