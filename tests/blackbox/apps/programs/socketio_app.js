// Broadcasts from one socket.io server to a client of another, through the streams adapter.
const assert = require('node:assert/strict');
const { once } = require('node:events');
const { createServer } = require('node:http');
const { createAdapter } = require('@socket.io/redis-streams-adapter');
const Redis = require('ioredis');
const { Server } = require('socket.io');
const { io } = require('socket.io-client');

async function serve() {
  const http = createServer().listen(0, '127.0.0.1');
  await once(http, 'listening');
  return new Server(http, { adapter: createAdapter(new Redis(process.env.REDIS_URL)) });
}

(async () => {
  const [sender, receiver] = [await serve(), await serve()];
  const client = io(`http://127.0.0.1:${receiver.httpServer.address().port}`);
  // The adapter misses messages until it has read its first one.
  const probe = setInterval(() => sender.emit('probe'), 100);
  await once(client, 'probe');
  clearInterval(probe);
  for (let i = 0; i < process.env.JOBS; i++) {
    sender.emit('number', i);
    assert.deepEqual(await once(client, 'number'), [i]);
  }
  process.exit(0);
})();
