"""Install the import recipe of docs/reference/recipes.md, with its template and script."""

import re


def install_import_recipe(page, directory):
    page.run("A large import with progress")
    files = re.findall(r"^(?:\{#|//) shop/(\S+).*?\n(.*?)^```", page.text, re.M | re.S)
    for name, content in files:
        (directory / name).parent.mkdir(parents=True)
        (directory / name).write_text(content)
    settings = page.settings
    settings.TEMPLATES = [{**settings.TEMPLATES[0], "DIRS": [directory / "templates"]}]
    settings.STATICFILES_DIRS = [directory / "static"]
    settings.MEDIA_ROOT = directory / "media"
    settings.ROOT_URLCONF = "shop.urls"
