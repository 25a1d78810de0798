// BullMQ: delays, retries, flows across queues, rate limits, priorities, schedulers, events and clean-up.
const assert = require('node:assert/strict');
const { Queue, Worker, QueueEvents, FlowProducer } = require('bullmq');

const { REDIS_URL, WORKER_URLS, JOBS, TAG } = process.env;
const options = { connection: { url: REDIS_URL }, prefix: TAG || 'bull' };
const strict = emitter => emitter.on('error', error => { console.error(error); process.exit(1); });
const queue = strict(new Queue('jobs', options));
const events = strict(new QueueEvents('jobs', { ...options, lastEventId: '0' }));
const numbers = [...Array(Number(JOBS)).keys()];
const ran = [];
const workerUrls = WORKER_URLS.split(' ');
// No job finishes until each worker has one, so that the first worker to start cannot run them all.
const busy = new Set();
let release;
const allBusy = new Promise(resolve => (release = resolve));
const processors = {
  async number({ data, attemptsMade }, url) {
    if (busy.add(url).size === workerUrls.length) release();
    await allBusy;
    if (data.i % 10 === 1 && attemptsMade === 0) throw new Error('first attempt');
    ran.push(data.i);
    return data.i;
  },
  async part(job) {
    await job.updateProgress(50);
    await job.log('half');
    return job.data.i;
  },
  total: async job => Object.values(await job.getChildrenValues()).reduce((a, b) => a + b),
};

(async () => {
  const jobs = [];
  for (const i of numbers) {
    jobs.push(await queue.add('number', { i }, { delay: i % 10 ? 0 : 1000, priority: i % 3, attempts: 2, backoff: 200 }));
  }
  const start = (name, limiter) => workerUrls.map(url => strict(
    new Worker(name, async job => processors[job.name](job, url), { ...options, connection: { url }, limiter })));
  const workers = [...start('jobs'), ...start('parts', { max: 2, duration: 200 })];
  for (const i of numbers) assert.equal(await jobs[i].waitUntilFinished(events), i);
  assert.deepEqual(ran.sort((a, b) => a - b), numbers);

  const children = [1, 2, 3].map(i => ({ name: 'part', queueName: 'parts', data: { i } }));
  const flow = await new FlowProducer(options).add({ name: 'total', queueName: 'jobs', children });
  assert.equal(await flow.job.waitUntilFinished(events), 6);

  let ticks = 0;
  const ticked = new Promise(resolve => (processors.tick = () => ++ticks === 3 && resolve()));
  await queue.upsertJobScheduler('tick', { every: 200, limit: 3 });
  await ticked;
  await Promise.all(workers.map(worker => worker.close()));

  await queue.addBulk([1, 2].map(() => ({ name: 'unique', opts: { deduplication: { id: 'once' } } })));
  assert.deepEqual(await queue.getJobCounts('wait', 'completed'), { wait: 1, completed: numbers.length + 4 });
  await queue.obliterate();
  assert.equal(await queue.getJob(jobs[0].id), undefined);
  process.exit(0);
})();
