# celery_app.py
# $ celery --app celery_app worker
import mail
from kvstore.redis.celery import Celery

app = Celery("celery_app")
app.conf.update(
    broker_url="redis://a:6379,b:6379,c:6379/0?discover=true",
    result_backend="redis://a:6379,b:6379,c:6379/0?discover=true",
)
send = app.task(mail.send)
