# The jobs of applications.py for Sidekiq.

require "json"
require "sidekiq"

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

# Runs a worker, and yields a function that waits until it has done so many more jobs.
def with_worker(concurrency)
  reader, writer = IO.pipe
  command = ["sidekiq", "--require", File.expand_path(__FILE__), "--concurrency", concurrency.to_s]
  worker = spawn({ "DONE" => "/dev/fd/#{writer.fileno}" }, *command, out: :err, writer => writer)
  writer.close
  yield ->(count) { raise "the worker has ended" if reader.read(count)&.size != count }
  Process.kill("KILL", worker)
  Process.wait(worker)
end

if __FILE__ == $0
  SECONDS = {}
  mail = ["somebody@example.com", "x" * 100]
  with_worker(1) do |wait_for_jobs|
    add_and_wait = proc { Mail.perform_async(*mail) && wait_for_jobs.(1) }
    add_and_wait.() # connects
    time("200 jobs, each after the last is done") { 200.times(&add_and_wait) }
  end
  unless ARGV.include?("--brief")
    time("100 perform_async, one after the other") { 100.times { Mail.perform_async(*mail) } }
    time("perform_bulk of 1,000 jobs") { Mail.perform_bulk([mail] * 1000) }
    with_worker(10) do |wait_for_jobs|
      wait_for_jobs.(1)
      time("a worker does 1,100 jobs, 10 at once") { wait_for_jobs.(1099) }
    end
  end
  puts JSON.generate(version: Sidekiq::VERSION, seconds: SECONDS)
end
