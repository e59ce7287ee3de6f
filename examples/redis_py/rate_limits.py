# rate_limits.py
from kvstore.redis import ConnectionPool
from limits.storage import storage_from_string
from limits.strategies import MovingWindowRateLimiter

pool = ConnectionPool.from_url("redis://a:6379,b:6379,c:6379/0?discover=true&failover_timeout=3")
limiter = MovingWindowRateLimiter(storage_from_string("redis://", connection_pool=pool))
