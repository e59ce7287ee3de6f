import { Redis } from "ioredis";

const client = new Redis("redis://127.0.0.1:6379");
console.log(await client.incr("visits"));
await client.quit();
