import redis

client = redis.Redis(host="127.0.0.1", port=6379, socket_timeout=None)
print(client.incr("visits"))
