# accounts.py
from kvstore.redis import Redis

r = Redis.from_url("redis://a:6379,b:6379,c:6379/0?discover=true")


def deposit(amount):
    with r.lock("balance:lock", timeout=60):
        balance = int(r.get("balance") or 0) + amount
        r.set("balance", balance)
    return balance
