// The client of backlog.py: backlog_bullmq.js PORT DATABASE (add JOBS | work). `add` queues delayed jobs that are all
// due a second later. `work` prints the seconds until the first has run, and exits after 100. Any error is a failure.
const { Queue, Worker } = require('bullmq');

const [port, db, role, jobs] = process.argv.slice(2);
const options = { connection: { host: '127.0.0.1', port: Number(port), db: Number(db) } };
const fail = error => { console.error(error); process.exit(1); };

async function add() {
  const queue = new Queue('jobs', options).on('error', fail);
  for (let left = Number(jobs); left > 0; left -= 500) {
    const job = { name: 'job', data: { text: 'x'.repeat(100) }, opts: { delay: 1000 } };
    await queue.addBulk(Array(Math.min(left, 500)).fill(job));
  }
  process.exit(0);
}

function work() {
  const started = performance.now();
  let [first, count] = [0, 0];
  new Worker('jobs', async () => {}, options).on('error', fail).on('completed', () => {
    first ||= performance.now();
    if (++count < 100) return;
    console.log((first - started) / 1000);
    process.exit(0);
  });
}

role === 'add' ? add().catch(fail) : work();
