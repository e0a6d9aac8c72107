"""Settings for a project with django-multitenant, as the manual describes it."""

from tests import settings as usual

ENGINE = "django_multitenant.backends.postgresql"
DATABASES = {"default": {**usual.DATABASES["default"], "ENGINE": ENGINE}}
INSTALLED_APPS = ["django_leasequeue", "django_multitenant"]
LEASEQUEUE = {"TASK_MODULES": ["tests.other_apps.multitenant_tasks"]}
SECRET_KEY = usual.SECRET_KEY
TENANT_USE_ASGIREF = True
