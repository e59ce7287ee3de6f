import { Redis } from "ioredis";

const sentinels = ["10.0.0.1", "10.0.0.2", "10.0.0.3"].map((host) => ({ host, port: 6379 }));
const client = new Redis({ sentinels, name: "mymaster", connectTimeout: 1000, socketTimeout: 10000 });
await client.incr("visits");
await client.quit();
