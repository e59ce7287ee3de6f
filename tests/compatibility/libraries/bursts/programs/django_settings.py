"""The settings for ``django_burst.py``."""

import os

INSTALLED_APPS = ["kvstore.django"]
TASKS = {
    "default": {
        "BACKEND": "kvstore.django.tasks.TaskBackend",
        "OPTIONS": {"nodes": [os.environ["REDIS_URL"]]},
    }
}
