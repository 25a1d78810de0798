# Increments a counter through Sentinel discovery. See ../sentinel.py.
require "redis"

$stdout.sync = true
sentinels = ARGV.map { |address| address.split(":") }.map { |host, port| { host: host, port: Integer(port) } }
store = Redis.new(url: "redis://mymaster", sentinels: sentinels, role: :master)
loop do
  sleep 0.05
  puts store.incr("ruby")
rescue Redis::BaseError => error
  warn error
end
