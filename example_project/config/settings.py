"""Settings for the example shop, which needs only Django and django_leasequeue."""

import os
from pathlib import Path

BASE_DIR = Path(__file__).resolve().parent.parent

INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "django.contrib.staticfiles",
    "django_leasequeue",
    "shop",
]

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": os.environ.get("SHOP_DATABASE", BASE_DIR / "shop.sqlite3"),
        "OPTIONS": {
            # In WAL mode, readers and the writer don't block each other.
            "init_command": "PRAGMA journal_mode=WAL",
            # Take the write lock when a transaction begins. A transaction that reads
            # first and writes later fails immediately if another one has written in
            # between.
            "transaction_mode": "IMMEDIATE",
            # Seconds to wait for the write lock.
            "timeout": 30,
        },
    }
}

# Every key is optional. If a worker's machine disappears, another worker takes over a
# stocktake job after one minute, and any other job after the default five minutes.
LEASEQUEUE = {
    "QUEUES": {
        "stocktake": {"LEASE": 60, "SAFETY_BUFFER": 6},
    },
}

# The demo prints its own output, so it sends the workers' log to a file.
if "SHOP_LOG" in os.environ:
    LOGGING = {
        "version": 1,
        "formatters": {"line": {"format": "%(asctime)s [%(process)d] %(message)s"}},
        "handlers": {
            "file": {
                "class": "logging.FileHandler",
                "filename": os.environ["SHOP_LOG"],
                "formatter": "line",
            }
        },
        "loggers": {"django_leasequeue": {"handlers": ["file"], "level": "INFO"}},
    }

MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ],
        },
    },
]
ROOT_URLCONF = "config.urls"
STATIC_URL = "static/"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
USE_TZ = True
TIME_ZONE = "UTC"
# These settings are only safe because the example runs locally.
DEBUG = True
SECRET_KEY = "no secret, since the shop is an example"
