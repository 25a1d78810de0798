// Increments a counter through Sentinel discovery. See ../sentinel.py.
import { setTimeout } from "node:timers/promises";
import Redis from "ioredis";
import { createSentinel } from "redis";

const [library, ...addresses] = process.argv.slice(2);
const [name, sentinels] = ["mymaster", addresses.map((it) => it.split(":")).map(([host, port]) => ({ host, port: Number(port) }))];
const store = library === "ioredis" ? new Redis({ name, sentinels }) : createSentinel({ name, sentinelRootNodes: sentinels });
store.on("error", console.error);
if (library === "redis") await store.connect();
for (;;) {
  await store.incr(library).then(console.log, console.error);
  await setTimeout(50);
}
