// `clusterboot run` provides the cluster, and `clusterboot fault` breaks it. See "test" in package.json.
const assert = require("node:assert/strict");
const { execFile } = require("node:child_process");
const { after, beforeEach, test } = require("node:test");
const { promisify } = require("node:util");
const { Cluster } = require("ioredis");

// Resolves once the fault is complete, to the address that it prints, if any.
async function fault(...words) {
  const { stdout } = await promisify(execFile)("clusterboot", ["fault", ...words]);
  return stdout.trim();
}

const redis = new Cluster(process.env.CLUSTERBOOT_NODES.split(","), {
  redisOptions: { password: process.env.CLUSTERBOOT_PASSWORD },
});

beforeEach(async () => {
  await fault("heal");
  await redis.set("order:1", "tea");
});
after(() => redis.disconnect());

test("an order survives a failover", async () => {
  const oldPrimary = await fault("primary-of", "order:1");
  assert.notEqual(await fault("failover", "order:1"), oldPrimary);
  assert.equal(await redis.get("order:1"), "tea");
});

test("an order is found while its slot moves", async () => {
  await fault("half-move", "order:1");
  assert.equal(await redis.get("order:1"), "tea");
});

test("an order survives the crash of its primary", async () => {
  const oldPrimary = await fault("primary-of", "order:1");
  await fault("kill", oldPrimary);
  // This waits until the nodes have elected a replica.
  assert.notEqual(await fault("primary-of", "order:1"), oldPrimary);
  assert.equal(await redis.get("order:1"), "tea");
});
