# The same as shop.py, for redis-rb 5 and Sidekiq 7.

PAUSE_S = 0.1
library, settings, workload, prefix, address = ARGV
URL = "redis://#{address}"

def now = Process.clock_gettime(Process::CLOCK_MONOTONIC)

def report(key)
  problem = ""
  began = now
  begin
    yield
  rescue StandardError => error
    problem = "#{error.class}: #{error.message}".tr("\n", " ")
  end
  puts "#{began} #{now} #{key} #{problem}"
end

if library == "Sidekiq"
  gem "sidekiq", "~> 7.0"
  require "sidekiq"

  # The job is the witness of what Sidekiq does, so its own connection never gives up.
  class Ship
    include Sidekiq::Job
    COUNTERS = RedisClient.config(url: URL, timeout: 60).new_pool

    def perform(key) = COUNTERS.call("INCR", key)
  end

  worker = Sidekiq.configure_embed do |config|
    config.redis = settings == "patient" ? { url: URL, timeout: 35 } : { url: URL }
    config.logger = Logger.new($stderr)
    config.queues = [prefix]
  end
  worker.run
else
  gem "redis", "~> 5.0"
  require "redis"
  client = settings == "patient" ? Redis.new(url: URL, timeout: 35) : Redis.new(url: URL)
end

$stdout.sync = true
(0..).each do |number|
  key = "#{prefix}:#{number}"
  case workload
  when "pay" then %w[unpaid paid].each { |state| report("#{key}=#{state}") { client.set(key, state) } }
  when "enqueue" then report(key) { Ship.set(queue: prefix).perform_async(key) }
  else report(key) { client.incr(key) }
  end
  sleep PAUSE_S
end
