"""Task modules that tests add to TASK_MODULES. Workers discover tests.tasks automatically."""
