require "sidekiq"

settings = { url: "redis://127.0.0.1:6379", timeout: 35 }
Sidekiq.configure_client { |config| config.redis = settings }
Sidekiq.configure_server { |config| config.redis = settings }
puts Sidekiq.redis { |connection| connection.incr("visits") }
