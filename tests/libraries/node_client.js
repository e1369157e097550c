// Makes the calls of application.py with ioredis or node-redis. Usage: node node_client.js LIBRARY
const host = "127.0.0.1";
const heard = new Set();
const clients = [];

const library = {
  ioredis: ({ Cluster } = require("ioredis")) => ({
    async connect(ports, replicas) {
      // The default timeout of 1 s is too short for a busy machine.
      const options = { scaleReads: replicas ? "slave" : "master", slotsRefreshTimeout: 10000 };
      const client = new Cluster(ports.map((port) => ({ host, port })), options).on("error", console.error);
      await new Promise((resolve) => client.once("ready", resolve));
      return client;
    },
    subscribe: (client, channel) => client.on("message", (_, text) => heard.add(text)).subscribe(channel),
  }),
  "node-redis": ({ createCluster } = require("redis")) => ({
    connect(ports, useReplicas) {
      const rootNodes = ports.map((port) => ({ socket: { host, port } }));
      return createCluster({ rootNodes, useReplicas }).on("error", console.error).connect();
    },
    subscribe: (client, channel) => client.subscribe(channel, (text) => heard.add(text)),
  }),
}[process.argv[2]]();

const calls = {
  connect: async (ports, replicas) => clients.push(await library.connect(ports, replicas)) - 1,
  subscribe: async (ports, channel) => library.subscribe(await library.connect(ports, false), channel),
  incr: (client, key) => clients[client].incr(key),
  get: (client, key) => clients[client].get(key),
  heard: () => [...heard],
};

require("readline")
  .createInterface({ input: process.stdin })
  .on("close", () => process.exit())
  .on("line", async (line) => {
    const [name, ...args] = JSON.parse(line);
    try {
      console.log(JSON.stringify({ value: (await calls[name](...args)) ?? null }));
    } catch (error) {
      console.log(JSON.stringify({ error: `${error.constructor.name}: ${error.message}` }));
    }
  });
