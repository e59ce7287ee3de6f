# The same as incrementer.py, for redis-rb 4.

gem "redis", "~> 4.0"
require "redis"

SERVICE = "mymaster"
PAUSE_S = 0.03

def connect(kind, addresses)
  nodes = addresses.map { |address| address.split(":") }.map { |host, port| { host:, port: } }
  case kind
  when "cluster" then Redis.new(cluster: addresses.map { |address| "redis://#{address}" })
  when "sentinel" then Redis.new(url: "redis://#{SERVICE}", sentinels: nodes)
  else Redis.new(**nodes.first)
  end
end

def now = Process.clock_gettime(Process::CLOCK_MONOTONIC)

kind, prefix, addresses = ARGV
client = connect(kind, addresses.split(","))
$stdout.sync = true
(0..).each do |number|
  key = "#{prefix}:0:#{number}"
  problem = ""
  began = now
  begin
    client.incr(key)
  rescue StandardError => error
    problem = "#{error.class}: #{error.message}".tr("\n", " ")
  end
  puts "#{began} #{now} #{key} #{problem}"
  sleep PAUSE_S
end
