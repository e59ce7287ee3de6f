// The Node.js counterpart of the chaos clients in redis_clients.py:
//
//     node plain.mjs ioredis SCRIPT 127.0.0.1:6379 127.0.0.1:6380
//
// One client per address cycles through the request kinds, and prints each call as a line of JSON.
// The program exits when its standard input closes.

const [library, script, ...addresses] = process.argv.slice(2);
const WAYS = ["increment", "script", "transaction"];
const CHANGED = "a watched key has changed";
const AFTER_ERROR_MS = 100;
const PAUSE_MS = 20;

const now = () => Number(process.hrtime.bigint()) / 1e9;
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
let stopping = false;

// Reconnecting is turned off in both libraries, so that no request is sent twice.

async function connectIoredis(host, port) {
  const { Redis } = await import("ioredis");
  const client = new Redis({ host, port, lazyConnect: true, retryStrategy: () => null });
  client.on("error", () => {});
  await client.connect();
  return {
    increment: (key) => client.incr(key),
    script: (key) => client.eval(script, 2, key, "plain:script"),
    async transaction(key) {
      await client.watch("plain:transaction");
      const count = Number(await client.get("plain:transaction")) + 1;
      const replies = await client.multi().set("plain:transaction", count).incr(key).exec();
      return replies !== null;
    },
    isReply: (error) => error.name === "ReplyError",
    close: () => client.disconnect(),
  };
}

async function connectNodeRedis(host, port) {
  const { createClient, ErrorReply, WatchError } = await import("redis");
  const client = createClient({ socket: { host, port, reconnectStrategy: false } });
  client.on("error", () => {});
  await client.connect();
  return {
    increment: (key) => client.incr(key),
    script: (key) => client.eval(script, { keys: [key, "plain:script"] }),
    async transaction(key) {
      await client.watch("plain:transaction");
      const count = Number(await client.get("plain:transaction")) + 1;
      const queue = client.multi().set("plain:transaction", String(count)).incr(key);
      try {
        await queue.exec();
      } catch (error) {
        if (error instanceof WatchError) return false;
        throw error;
      }
    },
    isReply: (error) => error instanceof ErrorReply,
    close: () => client.isOpen && client.destroy(),
  };
}

const connect = library === "ioredis" ? connectIoredis : connectNodeRedis;

async function run(address) {
  const [host, port] = address.split(":");
  let client = null;
  let since_s = now();
  for (let number = 0; !stopping; number++) {
    const way = WAYS[number % WAYS.length];
    const key = `plain:${library}:${address}:${number}`;
    const call = { address, way, key, since_s, began_s: now() };
    try {
      client ??= await connect(host, Number(port));
      const is_done = (await client[way](key)) !== false;
      call.ended_s = since_s = now();
      if (!is_done) Object.assign(call, { error: CHANGED, is_reply: true });
    } catch (error) {
      call.ended_s = now();
      call.error = `${error.name}: ${error.message}`;
      call.is_reply = client !== null && client.isReply(error);
      if (call.is_reply) call.error = error.message;
      else if (client) {
        client.close();
        client = null;
      }
      await sleep(AFTER_ERROR_MS);
    }
    process.stdout.write(`${JSON.stringify(call)}\n`);
    await sleep(PAUSE_MS);
  }
  client?.close();
}

process.stdin.on("end", () => (stopping = true)).resume();
await Promise.all(addresses.map(run));
process.exit();
