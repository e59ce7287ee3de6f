from redis.sentinel import Sentinel

nodes = [("10.0.0.1", 6379), ("10.0.0.2", 6379), ("10.0.0.3", 6379)]
client = Sentinel(
    nodes,
    socket_timeout=10,
    socket_connect_timeout=1,
    # Without "retry": None, redis-py 7.4 and 8.0 try a dead node for seconds before the next one.
    sentinel_kwargs={"socket_timeout": 10, "socket_connect_timeout": 1, "retry": None},
).master_for("mymaster")
client.incr("visits")
