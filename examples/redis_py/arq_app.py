# arq_app.py
# $ arq arq_app.WorkerSettings
import mail
from arq import ArqRedis
from kvstore.redis.asyncio import ConnectionPool

redis = ArqRedis(ConnectionPool.from_url("redis://a:6379,b:6379,c:6379/0?discover=true"))


async def send(ctx, to):
    return mail.send(to)


class WorkerSettings:
    functions = [send]
    redis_pool = redis
