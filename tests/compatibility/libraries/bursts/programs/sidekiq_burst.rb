# Sidekiq, with the job of sidekiq_jobs.rb. Run as a program, this is the caller of caller.py.

require_relative "sidekiq_jobs"

# Sidekiq has no results, so this job pushes its own to a list.
class Double
  include Sidekiq::Job
  sidekiq_options queue: "urgent"

  def perform(number)
    Sidekiq.redis { |redis| redis.rpush("results", 2 * number) }
  end
end

if __FILE__ == $0
  $stdout.sync = true
  $stdin.each_line do |line|
    verb, number = line.split
    next Note.perform_async(number.to_i) if verb == "send"

    Double.perform_async(number.to_i)
    puts "result #{Sidekiq.redis { |redis| redis.blpop("results") }.last}"
  end
end
