// Increments a counter through Sentinel discovery. See run.py.
import java.util.Set;
import redis.clients.jedis.JedisSentinelPool;
import redis.clients.jedis.exceptions.JedisException;

class Count {
    public static void main(String[] addresses) throws InterruptedException {
        var pool = new JedisSentinelPool("mymaster", Set.of(addresses));
        while (true) {
            try (var store = pool.getResource()) {
                System.out.println(store.incr("java"));
            } catch (JedisException error) {
                System.err.println(error);
            }
            Thread.sleep(50);
        }
    }
}
