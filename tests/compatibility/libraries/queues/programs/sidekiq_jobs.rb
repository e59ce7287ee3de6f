# Sidekiq: `sidekiq -r ./sidekiq_jobs.rb`, and as a producer `ruby sidekiq_jobs.rb show`, or `send`.

require "sidekiq"

# Poll for scheduled jobs sooner. By default, the first poll comes after 10 s.
Sidekiq.options[:poll_interval_average] = 1

class Note
  include Sidekiq::Job

  def perform(number)
    File.write(ENV["LEDGER"], "#{number}\n", mode: "a")
  end
end

def show
  Note.perform_async(1)
  Note.perform_in(1, 2)
  sleep 0.05 until File.exist?(ENV["LEDGER"]) && File.read(ENV["LEDGER"]) == "1\n2\n"
end

if __FILE__ == $0
  ARGV == ["show"] ? show : $stdin.each_line { |line| Note.perform_async(line.to_i) }
end
