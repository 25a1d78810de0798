# Sidekiq 6.4 or later, with one thread for each worker. It reads REDIS_URL itself.
require "sidekiq/cli"

class Job
  include Sidekiq::Job

  def perform(i)
    sleep 0.3 unless File.exist?("drain")
    File.write(ENV["RAN"], "#{i}\n", mode: "a")
  end
end

if ENV["SENTINELS"]
  sentinels = ENV["SENTINELS"].split.map { |it| it.split(":") }.map { |host, port| {host: host, port: Integer(port)} }
  discovery = {url: "redis://mymaster/#{ENV["REDIS_URL"].split("/").last}", sentinels: sentinels}
  %i[configure_client configure_server].each { |it| Sidekiq.send(it) { |config| config.redis = discovery } }
end

if ARGV == ["add"]
  File.write("empty.rb", "")
  Sidekiq::Client.push_bulk("class" => Job, "args" => (0...Integer(ENV["JOBS"])).zip)
else
  Sidekiq::CLI.instance.parse(%w[--require ./empty.rb --concurrency 1])
  Sidekiq::CLI.instance.run
end
