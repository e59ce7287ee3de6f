"""The Celery recipe with a periodic task for beat, and short intervals."""

from __future__ import annotations

import sys

from celery_app import app

app.conf.update(beat_max_loop_interval=0.3, redbeat_lock_timeout=600)
if not any("redbeat" in word for word in sys.argv):
    app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": 0.5}}


@app.task(name="tick")
def tick() -> None:
    pass
