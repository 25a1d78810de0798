// Tests JavaScript cluster clients, which route requests by slot. Usage: cluster.mjs HOST PORT
//
// Prints "ready" after the initial checks. The caller then kills a node, and the script continues until it reads a line.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { createAdapter, createShardedAdapter } from "@socket.io/redis-adapter";
import { Cluster } from "ioredis";
import { createClient, createCluster } from "redis";
import { Server } from "socket.io";
import { io } from "socket.io-client";

const [host, port] = [process.argv[2], Number(process.argv[3])];
const keys = Array.from({ length: 300 }, (_, number) => `key:${number}`);

async function ioredis() {
  const store = new Cluster([{ host, port }]);
  await Promise.all(keys.map((key) => store.set(key, key)));
  assert.deepEqual(await Promise.all(keys.map((key) => store.get(key))), keys);
  const tagged = await store.pipeline().set("{tag}a", 1).incr("{tag}a").mget("{tag}a", "{tag}b").exec();
  assert.deepEqual(tagged.map(([, reply]) => reply), ["OK", 2, ["2", null]]);
  assert.equal(await store.del("{tag}a"), 1);
  const found = [];
  for (const node of store.nodes("master")) {
    for await (const page of node.scanStream({ match: "key:*", count: 50 })) found.push(...page);
  }
  assert.deepEqual(found.sort(), [...keys].sort());
  return store;
}

async function nodeRedis() {
  const options = {
    rootNodes: [{ socket: { host, port } }],
    // The default equals the command timeout, so a command would fail just before it could be rerouted.
    topologyRefreshOnReconnectionAttemptStrategy: 200,
  };
  const store = await createCluster(options).on("error", () => {}).connect();
  assert.equal(store.masters.length, 3);
  assert.equal(await store.dbSize(), keys.length);
  const reader = await createCluster({ ...options, useReplicas: true }).connect();
  assert.equal(reader.replicas.length, 3);
  assert.deepEqual(await Promise.all(keys.map((key) => reader.get(key))), keys);
  await reader.close();
  assert.deepEqual(await Promise.all(keys.map((key) => store.get(key))), keys);
  assert.deepEqual(await store.multi().set("{tag}a", "1").incr("{tag}a").exec(), ["OK", 2]);
  return store;
}

// Two servers, each connected to a different node: a browser at one receives what the other sends.
async function socketIo(adapter, nodes) {
  const servers = [];
  for (const { host, port } of nodes.slice(0, 2)) {
    const connect = () => createClient({ socket: { host, port } }).on("error", () => {}).connect();
    const http = createServer().listen(0, "127.0.0.1");
    await once(http, "listening");
    servers.push(new Server(http, { adapter: adapter(await connect(), await connect()) }));
  }
  const browser = io(`http://127.0.0.1:${servers[1].httpServer.address().port}`);
  // The adapter does not wait for its subscriptions.
  const again = setInterval(() => servers[0].emit("news", { text: "hello" }), 20);
  assert.deepEqual(await new Promise((heard) => browser.once("news", heard)), { text: "hello" });
  clearInterval(again);
  browser.close();
}

async function nearCache(nodes) {
  const [reader, writer] = nodes.map(({ host, port }) => ({ socket: { host, port }, RESP: 3 }));
  const cache = await createClient({ ...reader, clientSideCache: { ttl: 0 } }).on("error", () => {}).connect();
  const other = await createClient(writer).on("error", () => {}).connect();
  for (const value of ["1", "2", "3"]) {
    await other.hSet("profile", "visits", value);
    while ((await cache.hGet("profile", "visits")) !== value) await new Promise(setImmediate);
  }
}

const stores = [await ioredis(), await nodeRedis()];
await socketIo(createAdapter, stores[1].masters);
await socketIo(createShardedAdapter, stores[1].masters);
// These clients do not follow redirects, so they need the main ports.
const mainPort = async ({ host, client }) => ({ host, port: Number((await client.info()).match(/tcp_port:(\d+)/)[1]) });
await nearCache(await Promise.all(stores[1].masters.map(mainPort)));
console.log("ready");

// node-redis fails the pending commands of a node when it detects that the node is down, so they are retried here.
async function insist(ask) {
  for (let left = 5; ; left--) {
    try {
      return await ask();
    } catch (error) {
      if (left === 0) throw error;
    }
  }
}

let hasEnded = false;
process.stdin.once("data", () => (hasEnded = true));
for (let round = 0; !hasEnded || round < 1; round++) {
  for (const store of stores) {
    for (const key of keys.slice(0, 60)) {
      await insist(() => store.set(key, String(round)));
      assert.equal(await insist(() => store.get(key)), String(round));
    }
  }
}
console.log("passed");
process.exit(0);
