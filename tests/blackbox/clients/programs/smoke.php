<?php
// Tests typical uses of phpredis. Usage: smoke.php PORT

function same($found, $expected) {
    if ($found !== $expected) {
        throw new Exception(var_export($found, true) . ' instead of ' . var_export($expected, true));
    }
}

$store = new Redis();
$store->connect('127.0.0.1', (int) $argv[1]);
$store->flushAll();

// A cache: set one value, then many in a transaction, as Laravel's putMany does.
same($store->setex('page', 100, 'text'), true);
same($store->get('page'), 'text');
same($store->ttl('page') > 90, true);
$store->multi();
$store->setex('a', 100, '1');
$store->setex('b', 100, '2');
same($store->exec(), [true, true]);
same($store->mget(['a', 'b', 'none']), ['1', '2', false]);

// A lock: it can be acquired once, and only its holder can release it.
same($store->set('lock', 'mine', ['NX', 'PX' => 10000]), true);
same($store->set('lock', 'other', ['NX', 'PX' => 10000]), false);
$release = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";
same($store->eval($release, ['lock', 'other'], 1), 0);
same($store->eval($release, ['lock', 'mine'], 1), 1);

same($store->pipeline()->incr('n')->incrBy('n', 5)->exec(), [1, 6]);
$store->setOption(Redis::OPT_SCAN, Redis::SCAN_RETRY);
$seen = [];
$cursor = null;
while ($keys = $store->scan($cursor)) {
    $seen = array_merge($seen, $keys);
}
sort($seen);
same($seen, ['a', 'b', 'n', 'page']);
echo "passed\n";
