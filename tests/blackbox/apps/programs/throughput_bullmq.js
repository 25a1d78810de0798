// The load of throughput.py: throughput_bullmq.js PORT DATABASE JOBS CONCURRENCY. Prints the elapsed seconds.
const { Queue, Worker } = require('bullmq');

const [port, db, jobs, concurrency] = process.argv.slice(2).map(Number);
const options = { connection: { host: '127.0.0.1', port, db } };
const fail = error => { console.error(error); process.exit(1); };
const queue = new Queue('jobs', options).on('error', fail);
const worker = new Worker('jobs', async () => {}, { ...options, concurrency }).on('error', fail);

Promise.all([queue.waitUntilReady(), worker.waitUntilReady()]).then(() => {
  const started = performance.now();
  let [added, completed] = [0, 0];
  worker.on('completed', () => {
    if (++completed < jobs) return;
    console.log((performance.now() - started) / 1000);
    process.exit(0);
  });
  Array.from({ length: concurrency }, async () => {
    while (added++ < jobs) await queue.add('job', { text: 'x'.repeat(100) });
  });
});
