import { createSentinel } from "redis";

const client = createSentinel({
  name: "mymaster",
  sentinelRootNodes: ["10.0.0.1", "10.0.0.2", "10.0.0.3"].map((host) => ({ host, port: 6379 })),
  nodeClientOptions: { socket: { connectTimeout: 1000, socketTimeout: 10000 } },
});
client.on("error", console.error);
await client.connect();
await client.incr("visits");
await client.close();
