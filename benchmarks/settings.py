"""Django settings for the benchmark processes, read from environment variables.

BENCHMARK_CACHE     the URL of a Redis server for the default cache
BENCHMARK_DATABASE  JSON: a DATABASES entry, created by `benchmarks.harness.database`
BENCHMARK_DIRECT    JSON: the same database without the proxy, for the chaos tasks
BENCHMARK_SETTINGS  JSON: the LEASEQUEUE setting
"""

import json
import os

DATABASES = {"default": json.loads(os.environ["BENCHMARK_DATABASE"])}
DATABASES["direct"] = json.loads(
    os.environ.get("BENCHMARK_DIRECT", os.environ["BENCHMARK_DATABASE"])
)
if url := os.environ.get("BENCHMARK_CACHE"):
    CACHES = {
        "default": {
            "BACKEND": "django.core.cache.backends.redis.RedisCache",
            "LOCATION": url,
        }
    }
LEASEQUEUE = json.loads(os.environ.get("BENCHMARK_SETTINGS", "{}"))
INSTALLED_APPS = ["django_leasequeue", "benchmarks"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
SECRET_KEY = "only for benchmarks"
USE_TZ = True
# The atomic benchmark tasks have a timeout that exceeds the chaos test's short lease.
SILENCED_SYSTEM_CHECKS = ["leasequeue.E202"]
# The cluster benchmark runs workers in a multi-primary group on purpose.
SILENCED_SYSTEM_CHECKS += ["leasequeue.W122", "leasequeue.W123"]
