require "redis"

sentinels = %w[10.0.0.1 10.0.0.2 10.0.0.3].map { |host| { host: host, port: 6379 } }
client = Redis.new(url: "redis://mymaster", sentinels: sentinels, connect_timeout: 1, read_timeout: 10)
client.incr("visits")
