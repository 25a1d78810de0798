// Increments a counter through Sentinel discovery. See run.py.
import java.util.Arrays;
import java.util.Set;
import java.util.function.LongSupplier;

public class Count {
    public static void main(String[] arguments) throws InterruptedException {
        var nodes = Arrays.stream(arguments).skip(1).map(port -> "127.0.0.1:" + port).toList();
        LongSupplier increment;
        if (arguments[0].equals("jedis")) {
            var pool = new redis.clients.jedis.JedisSentinelPool("mymaster", Set.copyOf(nodes));
            increment = () -> {
                try (var store = pool.getResource()) {
                    return store.incr("jedis");
                }
            };
        } else {
            var url = "redis-sentinel://" + String.join(",", nodes) + "#mymaster";
            var store = io.lettuce.core.RedisClient.create(url).connect().sync();
            increment = () -> store.incr("lettuce");
        }
        for (;; Thread.sleep(50)) {
            try {
                System.out.println(increment.getAsLong());
            } catch (RuntimeException error) {
                System.err.println(error);
            }
        }
    }
}
