# dramatiq_app.py
# $ dramatiq dramatiq_app
import dramatiq
import mail
from dramatiq.brokers.redis import RedisBroker
from kvstore.redis import Redis

dramatiq.set_broker(
    RedisBroker(client=Redis.from_url("redis://a:6379,b:6379,c:6379/0?discover=true"))
)
send = dramatiq.actor(mail.send)
