"""Django settings for the tests. KV_TEST_NODES holds the URLs of the store's nodes."""

import os

SECRET_KEY = "for tests"
USE_TZ = True
INSTALLED_APPS = ["kvstore.django"]
TASKS = {
    "default": {
        "BACKEND": "tests.support.django_jobs.ShortLeases",
        "QUEUES": ["default", "email"],
        "OPTIONS": {"nodes": os.environ.get("KV_TEST_NODES", "").split()},
    }
}
