# Increments a counter through Sentinel discovery. See run.py.
require "redis-client"

$stdout.sync = true
store = RedisClient.sentinel(name: "mymaster", sentinels: ARGV.map { |address| "redis://#{address}" }).new_client
loop do
  sleep 0.05
  puts store.call("INCR", "ruby")
rescue RedisClient::Error => error
  warn error
end
