// socket.io: the broadcasts that a disconnected client has missed. The adapter reads them all from its stream.
const assert = require('node:assert/strict');
const { createAdapter } = require('@socket.io/redis-streams-adapter');
const Redis = require('ioredis');
const { Server } = require('socket.io');

const numbers = [...Array(Number(process.env.JOBS)).keys()];
const store = new Redis(process.env.REDIS_URL);
const connectionStateRecovery = { maxDisconnectionDuration: 3_600_000 };
const serve = () => new Server({ adapter: createAdapter(store, { maxLen: 2 * numbers.length }), connectionStateRecovery });
const COPY = `for i = ARGV[1], ARGV[1] + 999 do
  redis.call('xadd', KEYS[1], '*', 'uid', 'sender', 'nsp', '/', 'type', 3, 'data', (ARGV[2]:gsub('"@"', i)))
end`;

async function add() {
  const { adapter } = serve().of('/');
  adapter.persistSession({ sid: 'client', pid: 'client', rooms: [] });
  await adapter.broadcast({ type: 2, data: ['number', '@'] }, { rooms: new Set(), except: new Set() });
  const [[, template]] = await store.xrevrange('socket.io', '+', '-', 'COUNT', 1);
  for (let i = 0; i < numbers.length; i += 1000) await store.eval(COPY, 1, 'socket.io', i, template.at(-1));
}

async function work() {
  const [[offset]] = await store.xrange('socket.io', '-', '+', 'COUNT', 1);
  const { missedPackets } = await serve().of('/').adapter.restoreSession('client', offset);
  assert.deepEqual(missedPackets.map(([, i]) => i), numbers);
}

({ add, work })[process.argv[2]]().then(() => process.exit(0));
