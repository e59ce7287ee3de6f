# The jobs of applications.py for Sidekiq.

require "json"
require "sidekiq"
require "tempfile"

class Mail
  include Sidekiq::Job

  def perform(*)
    File.write(ENV["DONE"], ".", mode: "a")
  end
end

def time(job)
  began = Process.clock_gettime(Process::CLOCK_MONOTONIC)
  yield
  SECONDS[job] = Process.clock_gettime(Process::CLOCK_MONOTONIC) - began
end

def wait_for_jobs(count, worker)
  until File.size(ENV["DONE"]) >= count
    raise "the worker has ended" if Process.wait(worker, Process::WNOHANG)
    sleep 0.001
  end
end

if __FILE__ == $0
  SECONDS = {}
  ENV["DONE"] = Tempfile.create.path
  mail = ["somebody@example.com", "x" * 100]
  Mail.perform_async(*mail) # connects
  time("100 perform_async, one after the other") { 100.times { Mail.perform_async(*mail) } }
  time("perform_bulk of 1,000 jobs") { Mail.perform_bulk([mail] * 1000) }
  worker = spawn("sidekiq", "--require", File.expand_path(__FILE__), out: :err)
  wait_for_jobs(1, worker)
  time("a worker does 1,100 jobs, 10 at once") { wait_for_jobs(1101, worker) }
  puts JSON.generate(version: Sidekiq::VERSION, seconds: SECONDS)
end
