// Libraries that discover their other processes through the server, with one of them on each node: socket.io's pub/sub
// adapter counts its subscribers, and BullMQ looks for its workers in CLIENT LIST.
const assert = require('node:assert/strict');
const { once } = require('node:events');
const { createServer } = require('node:http');
const { createAdapter } = require('@socket.io/redis-adapter');
const { Queue, Worker } = require('bullmq');
const Redis = require('ioredis');
const { Server } = require('socket.io');
const { io } = require('socket.io-client');

const nodes = process.env.NODE_URLS.split(' ');
const urls = [0, 1, 2].map(i => nodes[i % nodes.length]);
const TIMEOUT = 60_000;

// Starts a socket.io server with two clients.
async function serve(url) {
  const http = createServer().listen(0, '127.0.0.1');
  await once(http, 'listening');
  const subscriber = new Redis(url);
  const server = new Server(http, { adapter: createAdapter(new Redis(url), subscriber, { requestsTimeout: TIMEOUT }) });
  // This reply follows the confirmations of the adapter's subscriptions.
  await subscriber.ping();
  for (let i = 0; i < 2; i++) {
    const client = io(`http://127.0.0.1:${http.address().port}`, { forceNew: true });
    client.on('question', answer => answer('here'));
    await once(client, 'connect');
  }
  return server;
}

async function checkSockets() {
  for (const server of await Promise.all(urls.map(serve))) {
    assert.equal((await server.fetchSockets()).length, 6);
    assert.deepEqual(await server.timeout(TIMEOUT).emitWithAck('question'), Array(6).fill('here'));
  }
}

async function checkWorkers() {
  const options = url => ({ connection: { url }, prefix: process.env.TAG || 'bull' });
  const workers = urls.map((url, i) => new Worker('presence', async () => {}, { ...options(url), name: `w${i}` }));
  await Promise.all(workers.map(worker => worker.waitUntilReady()));
  for (const url of urls) {
    const found = await new Queue('presence', options(url)).getWorkers();
    assert.deepEqual(found.map(worker => worker.rawname.split(':').at(-1)).sort(), ['w0', 'w1', 'w2']);
  }
}

(async () => {
  await checkSockets();
  await checkWorkers();
  process.exit(0);
})();
