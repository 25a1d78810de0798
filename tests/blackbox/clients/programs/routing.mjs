// The JavaScript clients of ../routing.py. Usage: routing.mjs LIBRARY PORT
//
// Reads one JSON request per line, ["get", KEY] or ["scan"], and prints its result or {"error": TEXT}.

import { createInterface } from "node:readline";
import { Cluster } from "ioredis";
import { createCluster } from "redis";

const [library, socket] = [process.argv[2], { host: "127.0.0.1", port: Number(process.argv[3]) }];
const store =
  library === "ioredis"
    ? new Cluster([socket]).on("error", () => {})
    : await createCluster({ rootNodes: [{ socket }], useReplicas: library.endsWith("replicas") })
        .on("error", () => {})
        .connect();

async function scan() {
  const scans =
    library === "ioredis"
      ? store.nodes("master").map((node) => node.scanStream({ count: 500 }))
      : store.masters.map(async (node) => (await store.nodeClient(node)).scanIterator({ COUNT: 500 }));
  const keys = [];
  for (const pages of scans) for await (const page of await pages) keys.push(...page);
  return keys;
}

for await (const line of createInterface({ input: process.stdin })) {
  const [command, key] = JSON.parse(line);
  const result = command === "get" ? store.get(key) : scan();
  console.log(JSON.stringify(await result.catch((error) => ({ error: `${error.constructor.name} ${error.message}` }))));
}
process.exit(0);
