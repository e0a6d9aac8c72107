"""Run a management command of the project."""

if __name__ == "__main__":
    from django.core.management import execute_from_command_line

    execute_from_command_line()
