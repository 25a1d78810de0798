// BullMQ: due jobs. Each script that fetches a job first promotes 1,000 of them, whose keys it does not declare.
const assert = require('node:assert/strict');
const { Queue, Worker } = require('bullmq');
const Redis = require('ioredis');

const options = { connection: { url: process.env.REDIS_URL } };
const count = Number(process.env.JOBS);
const strict = emitter => emitter.on('error', error => { console.error(error); process.exit(1); });
const COPY = `for id = ARGV[1], ARGV[1] + 999 do
  redis.call('copy', KEYS[1], 'bull:jobs:' .. id)
  redis.call('zadd', KEYS[2], id, id)
end`;

async function add() {
  const [queue, store] = [strict(new Queue('jobs', options)), new Redis(process.env.REDIS_URL)];
  const template = await queue.add('job', { text: 'x'.repeat(100) }, { jobId: 'template', delay: 1 });
  for (let id = 1; id <= count; id += 1000) await store.eval(COPY, 2, 'bull:jobs:template', 'bull:jobs:delayed', id);
  await template.remove();
}

async function work() {
  const [started, ran] = [performance.now(), []];
  const worker = strict(new Worker('jobs', async job => ran.push(job.id), options));
  worker.once('completed', () => console.log(`first job after ${((performance.now() - started) / 1000).toFixed(2)} s`));
  await new Promise(resolve => worker.on('completed', () => ran.length >= 5 && resolve()));
  await worker.close();
  assert.equal(new Set(ran).size, ran.length);
  const { completed, delayed, wait } = await strict(new Queue('jobs', options)).getJobCounts('completed', 'delayed', 'wait');
  assert.deepEqual([completed, delayed + wait], [ran.length, count - ran.length]);
}

({ add, work })[process.argv[2]]().then(() => process.exit(0));
