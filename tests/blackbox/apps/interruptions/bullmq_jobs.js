// BullMQ, with one job at a time for each worker.
const { appendFileSync, existsSync } = require('node:fs');
const { setTimeout } = require('node:timers/promises');
const { Queue, Worker } = require('bullmq');

const { REDIS_URL, SENTINELS, JOBS, RAN } = process.env;
const parse = address => ({ host: address.split(':')[0], port: Number(address.split(':')[1]) });
const { host, pathname } = new URL(REDIS_URL);
const server = SENTINELS ? { name: 'mymaster', sentinels: SENTINELS.split(' ').map(parse) } : parse(host);
const options = { connection: { db: Number(pathname.slice(1)), ...server } };

async function run({ data: { i } }) {
  if (!existsSync('drain')) await setTimeout(300);
  appendFileSync(RAN, `${i}\n`);
}

if (process.argv[2] === 'work') {
  new Worker('jobs', run, options).on('error', error => console.error(error.message));
} else {
  const jobs = Array.from({ length: JOBS }, (_, i) => ({ name: 'job', data: { i } }));
  new Queue('jobs', options).addBulk(jobs).then(() => process.exit(0));
}
