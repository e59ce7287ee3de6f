# rq_app.py
# $ rq worker --connection-class kvstore.redis.Redis --url 'redis://a:6379,b:6379,c:6379/0?discover=true'
from kvstore.redis import Redis
from rq import Queue

queue = Queue(connection=Redis.from_url("redis://a:6379,b:6379,c:6379/0?discover=true"))
