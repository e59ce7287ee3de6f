from redis.sentinel import Sentinel

nodes = [("10.0.0.1", 6379), ("10.0.0.2", 6379), ("10.0.0.3", 6379)]
client = Sentinel(nodes, socket_timeout=10, socket_connect_timeout=1).master_for("mymaster")
client.incr("visits")
