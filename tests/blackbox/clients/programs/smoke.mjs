// Tests typical uses of common JavaScript libraries. Usage: smoke.mjs PORT

import assert from "node:assert/strict";
import { Redis } from "ioredis";
import { RateLimiterRedis } from "rate-limiter-flexible";
import { createClient } from "redis";
import Redlock from "redlock";

const port = Number(process.argv[2]);

async function ioredis() {
  const store = new Redis({ port });
  await store.flushall();
  assert.equal(await store.set("k", "v", "PX", 10000, "NX"), "OK");
  const replies = await store.multi().incr("n").get("k").exec();
  assert.deepEqual(replies, [[null, 1], [null, "v"]]);
  const piped = await store.pipeline().setbit("bits", 3, 1).get("bits").exec();
  assert.deepEqual(piped, [[null, 0], [null, "\x10"]]);
  store.defineCommand("release", {
    numberOfKeys: 1,
    lua: "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end",
  });
  assert.equal(await store.release("k", "w"), 0);
  assert.equal(await store.release("k", "v"), 1);

  const redlock = new Redlock([store]);
  const lock = await redlock.acquire(["one", "two"], 5000);
  await assert.rejects(new Redlock([store], { retryCount: 0 }).acquire(["two"], 1000));
  await lock.extend(6000);
  await lock.release();
  assert.equal(await store.exists("one", "two"), 0);

  const limiter = new RateLimiterRedis({ storeClient: store, points: 2, duration: 60 });
  await limiter.consume("somebody");
  await limiter.consume("somebody");
  await assert.rejects(limiter.consume("somebody"), (found) => found.consumedPoints === 3);
  await store.quit();
}

async function keysThatChange() {
  const [store, subscriber] = [new Redis({ port }), new Redis({ port })];
  const heard = new Promise((tell) => subscriber.on("message", (...message) => tell(message)));
  await subscriber.subscribe("__keyevent@0__:del");
  await store.set("gone", "v");
  await store.del("gone");
  assert.deepEqual(await heard, ["__keyevent@0__:del", "gone"]);
  await Promise.all([store.quit(), subscriber.quit()]);
}

async function nodeRedis(RESP) {
  const store = await createClient({ socket: { port }, RESP }).connect();
  assert.equal(await store.set("k", "v", { expiration: { type: "EX", value: 100 } }), "OK");
  assert.deepEqual(await store.multi().get("k").incrBy("m", 5).del("m").exec(), ["v", 5, 1]);
  assert.equal(await store.getDel("k"), "v");
  const keys = [];
  for await (const found of store.scanIterator()) keys.push(...found);
  assert.ok(keys.includes("n"));
  await store.close();
}

await ioredis();
await keysThatChange();
await nodeRedis(2);
await nodeRedis(3);
console.log("passed");
