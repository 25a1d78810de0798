<?php
// Laravel's queue. This loop stands in for `queue:work`, and ends at the first error.
require 'Illuminate/Queue/autoload.php';

use Illuminate\Container\Container;
use Illuminate\Queue\RedisQueue;
use Illuminate\Redis\RedisManager;

$queue = new RedisQueue(new RedisManager(new Container, 'phpredis', ['default' => ['url' => getenv('REDIS_URL')]]));
$queue->setContainer(new Container);

if ($argv[1] === 'add') {
    array_map(fn ($i) => $queue->push('job', $i), range(0, getenv('JOBS') - 1));
    exit;
}

while (true) {
    $job = $queue->pop();
    if (!$job || !file_exists('drain')) {
        usleep(300_000);
    }
    if ($job) {
        file_put_contents(getenv('RAN'), $job->payload()['data'] . "\n", FILE_APPEND);
        $job->delete();
    }
}
