# settings.py
CACHES = {
    "default": {
        "BACKEND": "django.core.cache.backends.redis.RedisCache",
        "LOCATION": ["redis://a:6379,b:6379,c:6379/0?discover=true&failover_timeout=3"],
        "OPTIONS": {"pool_class": "kvstore.redis.ConnectionPool"},
    },
    "django-redis": {
        "BACKEND": "django_redis.cache.RedisCache",
        "LOCATION": ["redis://a:6379,b:6379,c:6379/1?discover=true&failover_timeout=3"],
        "OPTIONS": {"CONNECTION_POOL_CLASS": "kvstore.redis.ConnectionPool"},
    },
    "sessions": {
        "BACKEND": "django.core.cache.backends.redis.RedisCache",
        "LOCATION": ["redis://a:6379,b:6379,c:6379/2?discover=true&failover_timeout=15"],
        "OPTIONS": {"pool_class": "kvstore.redis.ConnectionPool"},
    },
}
SESSION_ENGINE = "django.contrib.sessions.backends.cache"
SESSION_CACHE_ALIAS = "sessions"
