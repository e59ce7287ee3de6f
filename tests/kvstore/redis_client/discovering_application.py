"""A test application that is given one node's address, and has to discover the other nodes.

It prints "ready". It and its forked child print "learned" once they know of a fourth node. Then its
idle, blocked and subscribed clients each print a result; the idle ones first wait for standard
input. Each client logs in as a different user, and so keeps its own list of nodes.
"""

import sys

if sys.argv[2] == "gevent":
    from gevent import monkey

    monkey.patch_all()

import asyncio
import os
import select
import threading
import time

import kvstore.redis
import kvstore.redis.asyncio
from kvstore.redis import discovery

ADDRESS, MODE = sys.argv[1:]


def url(user):
    return f"redis://{user}:secret@{ADDRESS}?discover=true&failover_timeout=60"


def say(*args):
    os.write(1, (" ".join(map(str, args)) + "\n").encode())


def await_input():
    while any(len(cluster.learned) < 3 for cluster in [*discovery._clusters.values()]):
        time.sleep(0.02)
    say("learned")
    select.select([0], [], [])  # leave the input unread, so that the forked child sees it too


def idle():
    await_input()
    say("idle", idle_client.incr(f"{MODE}:idle"))


def blocked():
    say("blocked", blocked_client.blpop([f"{MODE}:jobs"])[1].decode())


def subscribed():
    say("subscribed", next(subscription.listen())["data"].decode())


def connect(user):
    client = kvstore.redis.from_url(url(user))
    client.ping()
    return client


async def blocked_in_asyncio():
    async with kvstore.redis.asyncio.from_url(url("asyncio")) as client:
        await client.ping()
        say("ready")
        say("asyncio", (await client.blpop([f"{MODE}:jobs"]))[1].decode())


idle_client = connect("idle")
if (child := os.fork()) == 0:
    await_input()
    say("forked", idle_client.incr(f"{MODE}:forked"))
    os._exit(0)
blocked_client = connect("blocked")
subscription = connect("subscribed").pubsub(ignore_subscribe_messages=True)
subscription.subscribe(f"{MODE}:news")
threads = [threading.Thread(target=target) for target in (idle, blocked, subscribed)]
for thread in threads:
    thread.start()
asyncio.run(blocked_in_asyncio())
for thread in threads:
    thread.join()
os.waitpid(child, 0)
