// The BullMQ application of compatibility/migration.py: migration_bullmq.js run|drain PORT DATABASE
// `run` adds and processes jobs until SIGTERM. `drain` processes the remaining ones, including those that are delayed.
const { appendFileSync } = require('node:fs');
const { setTimeout } = require('node:timers/promises');
const { Queue, Worker } = require('bullmq');

const [role, port, db] = process.argv.slice(2);
const options = { connection: { host: '127.0.0.1', port: Number(port), db: Number(db) } };
const record = (kind, i) => appendFileSync(`bullmq.${kind}`, `${i}\n`);

(async () => {
  let isRunning = role === 'run';
  process.on('SIGTERM', () => (isRunning = false));
  const queue = new Queue('{jobs}', options);
  const worker = new Worker('{jobs}', async job => record('ran', job.data.i), { ...options, lockDuration: 120000 });
  for (let i = 0; isRunning; i++) {
    await queue.add('job', { i }, { delay: i % 4 ? 0 : 3600000, priority: i % 3, removeOnComplete: 20 });
    record('added', i);
    await setTimeout(100);
  }
  if (role === 'drain') {
    await queue.promoteJobs({ count: 1000000 });
    while (await queue.getJobCountByTypes('waiting', 'prioritized', 'active', 'delayed')) await setTimeout(50);
  }
  await worker.close();
  await queue.close();
})();
