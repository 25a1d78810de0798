<?php
// Laravel's queue: due jobs. Before each pop, one script moves all that are due to a list, and returns them.
require 'Illuminate/Queue/autoload.php';

use Illuminate\Container\Container;
use Illuminate\Queue\RedisQueue;
use Illuminate\Redis\RedisManager;

function expect($found, $expected)
{
    $found === $expected or throw new Exception('expected ' . json_encode($expected) . ', found ' . json_encode($found));
}

// The timeout allows for a debug build on a busy machine.
$server = ['url' => getenv('REDIS_URL'), 'read_timeout' => 120];
$queue = new RedisQueue(new RedisManager(new Container, 'phpredis', ['default' => $server]), retryAfter: 3600);
$queue->setContainer(new Container);
[$store, $count] = [$queue->getConnection()->client(), (int) getenv('JOBS')];

if ($argv[1] === 'add') {
    $queue->later(0, 'job', ['i' => '@', 'text' => str_repeat('x', (int) getenv('PADDING'))]);
    $template = array_key_first($store->zPopMin('queues:default:delayed'));
    $jobs = array_map(fn ($i) => [$i, str_replace('"@"', $i, $template)], range(0, $count - 1));
    expect($store->zAdd('queues:default:delayed', ...array_merge(...$jobs)), $count);
    exit;
}

foreach (range(0, 9) as $i) {
    $job = $queue->pop();
    expect($job?->payload()['data']['i'], $i);
    $job->delete();
}
expect([$queue->size(), $store->lLen('queues:default')], [$count - 10, $count - 10]);
expect(json_decode($store->lIndex('queues:default', -1))->data->i, $count - 1);
