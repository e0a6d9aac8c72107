"""Choose which models `manage.py shell` prefers if several have the same name."""

from django.core.management.commands.shell import Command

_get_auto_imports = Command.get_auto_imports


def import_first_in_shell(package: str) -> None:
    """Make the shell import this package's models first, so that all others replace them.

    Django's hook for this is a `shell` command of one's own. But only one app can have
    that command, so this app's would replace the project's, or be replaced by it.
    """

    def get_auto_imports(self: Command) -> list[str]:
        paths = _get_auto_imports(self) or []
        return sorted(paths, key=lambda path: not path.startswith(f"{package}."))

    Command.get_auto_imports = get_auto_imports  # type: ignore[method-assign]
