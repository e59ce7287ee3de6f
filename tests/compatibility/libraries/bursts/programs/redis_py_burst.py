"""Requests and replies over redis-py's pub/sub. Each reply has a channel of its own."""

import os
from importlib import import_module

import ledger
from caller import make_calls
from roles import run_role

client = import_module(os.environ["CLIENT"]).Redis.from_url(os.environ["REDIS_URL"])
subscriber = client.pubsub(ignore_subscribe_messages=True)


def work() -> None:
    with subscriber:
        subscriber.subscribe("notes", "urgent")
        for message in subscriber.listen():
            number = int(message["data"])
            if message["channel"] == b"notes":
                ledger.note(number)
            else:
                client.publish(f"reply:{number}", 2 * number)


def send(number: int) -> None:
    subscriber.subscribe(f"reply:{number}")
    client.publish("notes", number)
    subscriber.unsubscribe(f"reply:{number}")


def ask(number: int) -> int:
    subscriber.subscribe(f"reply:{number}")
    client.publish("urgent", number)
    reply = next(subscriber.listen())
    subscriber.unsubscribe(f"reply:{number}")
    return int(reply["data"])


def call() -> None:
    with subscriber:
        make_calls(send, ask)


run_role(work, call)
