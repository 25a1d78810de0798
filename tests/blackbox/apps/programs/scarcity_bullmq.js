// The BullMQ clients of scarcity.py: scarcity_bullmq.js add|work PORT BACKLOG
const { appendFileSync } = require('node:fs');
const { setTimeout } = require('node:timers/promises');
const { Queue, Worker } = require('bullmq');

const [role, port, backlog] = process.argv.slice(2);
const connection = { host: '127.0.0.1', port: Number(port), db: 1 };
const report = error => console.error(new Date(), error.message);
const BATCH = 100;

// Keeps the backlog at its size.
async function add() {
  const queue = new Queue('jobs', { connection }).on('error', report);
  for (let first = 0; ; first += BATCH) {
    const numbers = Array.from({ length: BATCH }, (_, i) => first + i);
    const job = i => ({ name: 'job', data: { i, text: 'x'.repeat(500) }, opts: { removeOnComplete: 1000 } });
    try {
      while ((await queue.getWaitingCount()) >= backlog) await setTimeout(100);
      await queue.addBulk(numbers.map(job));
      appendFileSync('added', `${numbers.join('\n')}\n`);
    } catch (error) {
      report(error);
      await setTimeout(100);
    }
  }
}

async function run({ data: { i } }) {
  appendFileSync('ran', `${i}\n`);
  await setTimeout(50);
}

if (role === 'add') add();
// A job whose delivery a kill has interrupted counts as stalled.
else new Worker('jobs', run, { connection, concurrency: 20, maxStalledCount: 100 }).on('error', report);
