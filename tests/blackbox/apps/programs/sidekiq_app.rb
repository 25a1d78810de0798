# Sidekiq 6.4 or later: scheduled jobs, retries and the heartbeat. Sidekiq reads REDIS_URL itself.
require "sidekiq/cli"
require "sidekiq/api"

JOBS = Integer(ENV["JOBS"])
WORKER_URLS = ENV["WORKER_URLS"].split

class Job
  include Sidekiq::Job

  def perform(i)
    # No job finishes until each worker has one, so that the first worker to start cannot run them all.
    File.write("worker-#{Process.pid}", "")
    sleep 0.02 until Dir["worker-*"].size == WORKER_URLS.size
    if i % 10 == 1 && !File.exist?("failed-#{i}")
      File.write("failed-#{i}", "")
      raise "first attempt"
    end
    File.write("ran", "#{i}\n", mode: "a")
  end
end

$stdout.sync = true
File.write("ran", "")
File.write("empty.rb", "")
File.write("sidekiq.yml", ":poll_interval_average: 1\n")
workers = WORKER_URLS.map do |url|
  Process.detach(fork do
    ENV["REDIS_URL"] = url
    Sidekiq::CLI.instance.parse(%w[--require ./empty.rb --config sidekiq.yml --concurrency 4])
    Sidekiq::CLI.instance.run
  end)
end

JOBS.times { |i| (i % 10 == 0) ? Job.perform_in(1, i) : Job.perform_async(i) }
until File.readlines("ran").size >= JOBS && Sidekiq::ProcessSet.new.size == workers.size
  raise "a worker has exited" unless workers.all?(&:alive?)
  # Skip the backoff, which is at least 15 seconds.
  Sidekiq::RetrySet.new.retry_all
  sleep 0.2
end
ran = File.readlines("ran").map(&:to_i).sort
raise "ran #{ran}" unless ran == (0...JOBS).to_a
