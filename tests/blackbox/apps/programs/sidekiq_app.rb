# Sidekiq 6.4 or later: scheduled jobs, retries and the heartbeat. Sidekiq reads REDIS_URL itself.
require "sidekiq/cli"
require "sidekiq/api"

JOBS = Integer(ENV["JOBS"])
RAN = Thread::Queue.new
FAILED = {}

class Job
  include Sidekiq::Job

  def perform(i)
    raise(FAILED[i] = "first attempt") if i % 10 == 1 && !FAILED[i]
    RAN << i
  end
end

Thread.abort_on_exception = $stdout.sync = true
Sidekiq.configure_server do |config|
  config.on(:startup) do
    Thread.new do
      JOBS.times { |i| (i % 10 == 0) ? Job.perform_in(1, i) : Job.perform_async(i) }
      until RAN.size >= JOBS && Sidekiq::ProcessSet.new.size == 1
        # Skip the backoff, which is at least 15 seconds.
        Sidekiq::RetrySet.new.retry_all
        sleep 0.2
      end
      ran = Array.new(RAN.size) { RAN.pop }.sort
      raise "ran #{ran}" unless ran == (0...JOBS).to_a
      exit! 0
    end
  end
end

File.write("empty.rb", "")
File.write("sidekiq.yml", ":poll_interval_average: 1\n")
Sidekiq::CLI.instance.parse(%w[--require ./empty.rb --config sidekiq.yml])
Sidekiq::CLI.instance.run
