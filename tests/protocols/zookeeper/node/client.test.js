// All calls of the unmodified Node.js client `node-zookeeper-client`, whose own tests never connect
// to a server. SERVERS contains the addresses.
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { once } from "node:events";
import { test } from "node:test";
import zookeeper from "node-zookeeper-client";

const { ACL, CreateMode, Event, Exception, Id, Permission, State } = zookeeper;
const bytes = Buffer.from;
let roots = 0;

/** Calls a method, and returns all that its callback receives. */
function call(client, method, ...args) {
  return new Promise((resolve, reject) => {
    client[method](...args, (error, ...results) => (error ? reject(error) : resolve(results)));
  });
}

function refused(response, name) {
  return assert.rejects(response, { code: Exception[name] });
}

/** A watcher, and a promise of the type and path of its event. */
function watcher() {
  let watch;
  const event = new Promise((resolve) => (watch = (it) => resolve([it.getType(), it.getPath()])));
  return [watch, event];
}

/** Drops the connection, as a network would. The client reconnects by itself. */
function cut(client) {
  client.connectionManager.socket.destroy();
}

/** Runs a test below a root of its own. `connect` opens more sessions there. */
function check(name, body) {
  test(name, { timeout: 120_000 }, async (t) => {
    const open = async (root, options) => {
      const client = zookeeper.createClient(process.env.SERVERS + root, options);
      t.after(() => client.close());
      client.connect();
      await once(client, "state");
      return client;
    };
    const root = `/node-${roots++}`;
    await call(await open(""), "create", root);
    const connect = (options) => open(root, options);
    await body(await connect(), connect);
  });
}

check("a session has an id, a password and a timeout within the limits", async (client, connect) => {
  assert.equal(client.getState(), State.SYNC_CONNECTED);
  assert.notEqual(client.getSessionId().readBigInt64BE(), 0n);
  assert.equal(client.getSessionPassword().length, 16);
  assert.equal(client.getSessionTimeout(), 30_000);
  assert.equal((await connect({ sessionTimeout: 600_000 })).getSessionTimeout(), 40_000);
});

check("create, getData, setData, exists and remove follow versions", async (client) => {
  assert.deepEqual(await call(client, "create", "/a", bytes("one")), ["/a"]);
  await refused(call(client, "create", "/a"), "NODE_EXISTS");
  await refused(call(client, "create", "/b/c"), "NO_NODE");
  await refused(call(client, "setData", "/a", bytes("two"), 1), "BAD_VERSION");
  const [written] = await call(client, "setData", "/a", bytes("three"), 0);
  assert.deepEqual([written.version, written.dataLength], [1, 5]);
  assert.deepEqual(await call(client, "getData", "/a"), [bytes("three"), written]);
  assert.deepEqual(await call(client, "exists", "/a"), [written]);
  await refused(call(client, "remove", "/a", 0), "BAD_VERSION");
  await call(client, "remove", "/a", 1);
  assert.deepEqual(await call(client, "exists", "/a"), [null]);
  await refused(call(client, "getData", "/a"), "NO_NODE");
});

check("data may be missing, or nearly a megabyte", async (client) => {
  await call(client, "create", "/a");
  assert.equal((await call(client, "getData", "/a"))[0], undefined);
  const large = Buffer.alloc(1_000_000, "large");
  await call(client, "setData", "/a", large);
  assert.ok(large.equals((await call(client, "getData", "/a"))[0]));
});

check("mkdirp, getChildren, listSubTreeBFS and removeRecursive walk a tree", async (client) => {
  // The client's recursive calls descend only one level, even with the real ZooKeeper.
  await call(client, "mkdirp", "/a/b");
  await call(client, "mkdirp", "/a/d");
  const [children, stat] = await call(client, "getChildren", "/a");
  assert.deepEqual([children.sort(), stat.numChildren], [["b", "d"], 2]);
  assert.deepEqual((await call(client, "listSubTreeBFS", "/a"))[0].sort(), ["/a", "/a/b", "/a/d"]);
  await refused(call(client, "remove", "/a"), "NOT_EMPTY");
  await call(client, "removeRecursive", "/a", -1);
  assert.deepEqual(await call(client, "exists", "/a"), [null]);
});

check("sequential names count up, and close removes ephemeral nodes", async (client, connect) => {
  const owner = await connect();
  assert.deepEqual(await call(owner, "create", "/n", CreateMode.PERSISTENT_SEQUENTIAL), ["/n0000000000"]);
  assert.deepEqual(await call(owner, "create", "/n", CreateMode.EPHEMERAL_SEQUENTIAL), ["/n0000000001"]);
  await call(owner, "create", "/e", CreateMode.EPHEMERAL);
  // A write also brings the member of this client up to date.
  await refused(call(client, "create", "/e/child"), "NO_CHILDREN_FOR_EPHEMERALS");
  const [watch, event] = watcher();
  assert.deepEqual((await call(client, "exists", "/e", watch))[0].ephemeralOwner, owner.getSessionId());
  owner.close();
  assert.deepEqual(await event, [Event.NODE_DELETED, "/e"]);
  assert.deepEqual((await call(client, "getChildren", "/"))[0], ["n0000000000"]);
});

check("watchers receive each kind of event", async (client, connect) => {
  const other = await connect();
  for (const [read, type, ...write] of [
    ["exists", Event.NODE_CREATED, "create", "/a"],
    ["getData", Event.NODE_DATA_CHANGED, "setData", "/a", bytes("new")],
    ["getChildren", Event.NODE_CHILDREN_CHANGED, "create", "/a/b"],
    ["getData", Event.NODE_DELETED, "removeRecursive", "/a", -1],
  ]) {
    const [watch, event] = watcher();
    await call(client, read, "/a", watch);
    await call(other, ...write);
    assert.deepEqual(await event, [type, "/a"]);
  }
});

check("a transaction is applied completely or not at all", async (client) => {
  const good = client.transaction().create("/a").create("/b").setData("/a", bytes("x"), 0).check("/a", 1);
  const [results] = await call(good.remove("/b", 0), "commit");
  assert.deepEqual([results.length, results[0].path, results[2].stat.version], [5, "/a", 1]);
  await refused(call(client.transaction().create("/c").check("/a", 2).remove("/a", -1), "commit"), "BAD_VERSION");
  assert.deepEqual((await call(client, "getChildren", "/"))[0], ["a"]);
});

check("setACL, getACL and addAuthInfo guard a node, even after a reconnect", async (client, connect) => {
  const id = new Id("digest", `ann:${createHash("sha1").update("ann:secret").digest("base64")}`);
  const acl = [new ACL(Permission.ALL, id)];
  await call(client, "create", "/a", bytes("private"));
  await refused(call(client, "setACL", "/a", acl, 1), "BAD_VERSION");
  assert.equal((await call(client, "setACL", "/a", acl, 0))[0].aversion, 1);
  await refused(call(client, "getData", "/a"), "NO_AUTH");
  client.addAuthInfo("digest", bytes("ann:secret"));
  assert.deepEqual((await call(client, "getACL", "/a"))[0], acl);
  cut(client);
  await once(client, "connected");
  assert.deepEqual((await call(client, "getData", "/a"))[0], bytes("private"));
  const stranger = await connect();
  stranger.addAuthInfo("unknown", bytes("x"));
  await once(stranger, "authenticationFailed");
});

check("a reconnect keeps the session, and delivers the events that it missed", async (client, connect) => {
  const other = await connect();
  await call(client, "create", "/a", CreateMode.EPHEMERAL);
  const [[watchMissed, missed], [watchLater, later]] = [watcher(), watcher()];
  await call(client, "getData", "/a", watchMissed);
  await call(client, "exists", "/b", watchLater);
  client.connectionManager.socket.pause();
  await call(other, "setData", "/a", bytes("new"));
  cut(client);
  assert.deepEqual(await missed, [Event.NODE_DATA_CHANGED, "/a"]);
  await call(other, "create", "/b");
  assert.deepEqual(await later, [Event.NODE_CREATED, "/b"]);
  assert.deepEqual((await call(client, "exists", "/a"))[0].ephemeralOwner, client.getSessionId());
});

check("a closed session cannot be resumed", async (client, connect) => {
  const session = { sessionId: client.getSessionId(), sessionPassword: client.getSessionPassword() };
  client.close();
  await once(client, "disconnected");
  assert.equal((await connect(session)).getState(), State.EXPIRED);
});

check("300 clients read 40 nodes each, and the first request of each has xid 0", async (client, connect) => {
  const paths = Array.from({ length: 40 }, (_, number) => `/${number}`);
  await Promise.all(paths.map((path) => call(client, "create", path, bytes(path))));
  const read = async () => {
    const reader = await connect();
    assert.equal(reader.connectionManager.xid, 0);
    const responses = await Promise.all(paths.map((path) => call(reader, "getData", path)));
    assert.deepEqual(
      responses.map(([data]) => data.toString()),
      paths,
    );
  };
  await Promise.all(Array.from({ length: 300 }, read));
});
