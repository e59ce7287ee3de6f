# Sidekiq: `sidekiq -r ./sidekiq_jobs.rb`, or `ruby sidekiq_jobs.rb send`. The jobs are those of __init__.py.

require "fileutils"
require "sidekiq"
require "sidekiq/scheduled"

KIND, LEDGER = ENV.values_at("KIND", "LEDGER")
$stdout.sync = true

# Look for jobs that are due every second, from the start.
Sidekiq.options[:poll_interval_average] = 1
Sidekiq::Scheduled::Poller.prepend(Module.new { def initial_wait; end })

class Job
  include Sidekiq::Job

  def perform(name)
    number = name[/\d+/].to_i
    first_attempt = !File.exist?("#{LEDGER}.#{number}")
    FileUtils.touch("#{LEDGER}.#{number}")
    sleep 0.02 until number.positive? || File.exist?("#{LEDGER}.go")
    if KIND == "retries" && first_attempt
      raise "the other service is down"
    elsif KIND == "enqueues" && !name.end_with?("child")
      Job.perform_async("#{name}child")
    else
      File.write(LEDGER, "#{number}\n", mode: "a")
    end
  end
end

if __FILE__ == $0
  $stdin.each_line do |line|
    number = line.to_i
    if KIND == "delayed" && number.positive?
      Job.perform_in(number.odd? ? ENV["DELAY_S"].to_i : 3600, "job-#{number}.")
    else
      Job.perform_async("job-#{number}.")
    end
    puts "accepted #{number}"
  end
end
