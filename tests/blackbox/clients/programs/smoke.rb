# Tests typical uses of redis-rb. Usage: smoke.rb PORT

require "redis"

def same(found, expected)
  raise "#{found.inspect} instead of #{expected.inspect}" unless found == expected
end

store = Redis.new(port: ARGV[0].to_i)
store.flushall

# A cache, as used by the Rails cache store.
same store.set("page", "text", px: 100_000, nx: true), true
same store.mapped_mget("page", "none"), { "page" => "text", "none" => nil }
same store.multi { |block| block.incrby("n", 2); block.expire("n", 100) }, [2, true]
same store.pipelined { |pipe| pipe.get("n"); pipe.getdel("page"); pipe.exists?("page") }, ["2", "text", false]

# A counter that several clients update with optimistic locking.
threads = 4.times.map do
  Thread.new do
    own = Redis.new(port: ARGV[0].to_i)
    25.times do
      done = nil
      until done
        own.watch("n") do
          value = own.get("n").to_i
          done = own.multi { |block| block.set("n", value + 1) }
        end
      end
    end
  end
end
threads.each(&:join)
same store.get("n"), "102"
same store.scan_each(match: "*").to_a, ["n"]
puts "passed"
