# secure.py
import os

from kvstore.redis import Redis

r = Redis.from_url(
    "rediss://a:6379,b:6379,c:6379/0?discover=true",
    username="app",
    password=os.environ["REDIS_PASSWORD"],
    ssl_ca_certs="ca.pem",
)
