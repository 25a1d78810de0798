# Sidekiq 6.4 or later: due jobs, which a script pops one at a time while the worker runs them. It reads REDIS_URL itself.
require "sidekiq/cli"
require "sidekiq/api"

NUMBERS = (0...Integer(ENV["JOBS"])).to_a
RAN = Thread::Queue.new

class Job
  include Sidekiq::Job

  def perform(i)
    RAN << i
    Process.kill("TERM", Process.pid) if RAN.size >= 10
  end
end

# The timeout allows for a debug build on a busy machine.
%i[configure_client configure_server].each { |it| Sidekiq.send(it) { |config| config.redis = {network_timeout: 120} } }

if ARGV == ["add"]
  Sidekiq::Client.push_bulk("class" => Job, "args" => NUMBERS.zip, "at" => NUMBERS.map(&:succ))
  exit
end

File.write("empty.rb", "")
File.write("sidekiq.yml", ":poll_interval_average: 0.1\n")
begin
  Sidekiq::CLI.instance.parse(%w[--require ./empty.rb --config sidekiq.yml])
  Sidekiq::CLI.instance.run
rescue SystemExit
  ran = Array.new(RAN.size) { RAN.pop }
  left = Sidekiq.redis { |store| store.zrange("schedule", 0, -1) + store.lrange("queue:default", 0, -1) }
  left.map! { |job| Sidekiq.load_json(job)["args"].first }
  raise "#{ran.size} jobs have run, and #{left.size} are left" unless ran.size >= 10 && (ran + left).sort == NUMBERS
end
