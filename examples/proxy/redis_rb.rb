require "redis"

client = Redis.new(url: "redis://127.0.0.1:6379", timeout: 35)
puts client.incr("visits")
