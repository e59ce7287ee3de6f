"""The Celery recipe with a periodic task for beat, and short intervals."""

import sys

from celery_app import app

app.conf.update(beat_max_loop_interval=0.3, redbeat_lock_timeout=600, task_send_sent_event=True)
if not any("redbeat" in arg for arg in sys.argv):
    # No worker consumes this queue, so ticks can't delay the jobs. Flower still sees them sent.
    options = {"queue": "celery-ticks", "ignore_result": True}
    app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": 0.5, "options": options}}
