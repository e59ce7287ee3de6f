// The same as incrementer.py, for the libraries of Node.js, which have to lie beside it:
//
//     node incrementer.mjs ioredis sentinel PREFIX 127.0.0.1:6379,127.0.0.1:6380

const CALLERS = 4;
const SERVICE = "mymaster";
const PAUSE_MS = 30;

const [library, kind, prefix, addresses] = process.argv.slice(2);
const nodes = addresses.split(",").map((address) => {
  const [host, port] = address.split(":");
  return { host, port: Number(port) };
});

async function connectIoredis() {
  const { Cluster, Redis } = await import("ioredis");
  if (kind === "cluster") return new Cluster(nodes);
  if (kind === "sentinel") return new Redis({ sentinels: nodes, name: SERVICE });
  return new Redis(nodes[0]);
}

async function connectNodeRedis() {
  const { createClient, createCluster, createSentinel } = await import("redis");
  const sockets = nodes.map((socket) => ({ socket }));
  if (kind === "cluster") return createCluster({ rootNodes: sockets });
  if (kind === "sentinel") return createSentinel({ name: SERVICE, sentinelRootNodes: nodes });
  return createClient({ socket: nodes[0] });
}

const client = await (library === "ioredis" ? connectIoredis() : connectNodeRedis());
client.on("error", () => {}); // without a listener the process would end
if (library === "node-redis") await client.connect();

const now = () => Number(process.hrtime.bigint()) / 1e9;

async function count(caller) {
  for (let number = 0; ; number++) {
    const key = `${prefix}:${caller}:${number}`;
    let problem = "";
    const began = now();
    try {
      await client.incr(key);
    } catch (error) {
      problem = `${error.name}: ${error.message}`.replaceAll("\n", " ");
    }
    process.stdout.write(`${began} ${now()} ${key} ${problem}\n`);
    await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
  }
}

for (let caller = 0; caller < CALLERS; caller++) count(caller);
