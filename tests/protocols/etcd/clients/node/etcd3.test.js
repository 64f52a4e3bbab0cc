// All calls of the unmodified Node.js client `etcd3`. The variables of etcdctl contain the address
// of the server and the login.
//
// The client picks a random member for each call, which may not have the last write yet.
//
// Two calls also fail with the real etcd: the client itself does not find `maintenance.hashKV`, so
// it is left out. `maintenance.snapshot` sends no token, so it is refused if there are users.
import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { after, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import etcd3 from "etcd3";

const { Etcd3, Range } = etcd3;
const { ETCDCTL_ENDPOINTS, ETCDCTL_CACERT, ETCDCTL_CERT, ETCDCTL_KEY, ETCDCTL_USER, ETCDCTL_PASSWORD } = process.env;
// With TLS, the client sends its host as the server name, which Node refuses for an IP address.
const hosts = ETCDCTL_ENDPOINTS.replaceAll("https://127.0.0.1", "https://localhost").split(",");
const credentials = ETCDCTL_CACERT && {
  rootCertificate: readFileSync(ETCDCTL_CACERT),
  certChain: readFileSync(ETCDCTL_CERT),
  privateKey: readFileSync(ETCDCTL_KEY),
};
const noUsers = !ETCDCTL_USER && "the server has no users";

function connect(username = ETCDCTL_USER, password = ETCDCTL_PASSWORD, others = {}) {
  return new Etcd3({ hosts, credentials, auth: username && { username, password }, ...others });
}

// If the response to a renewal arrives after its lease was closed, the client starts a timer of a
// whole TTL, and never cancels it. Such a timer must not keep the process running.
const startTimer = globalThis.setTimeout;
globalThis.setTimeout = (callback, ms, ...args) => {
  const timer = startTimer(callback, ms, ...args);
  return ms >= 9_000 ? timer.unref() : timer;
};

const etcd = connect();
after(() => etcd.close());

/** Runs a test in its own namespace. */
const inNamespace = (name, body, options = {}) =>
  test(name, { timeout: 60_000, ...options }, () => body(etcd.namespace(`node/${name}/`), `node/${name}/`));

inNamespace("put, get and delete in every form", async (space, prefix) => {
  assert.equal(await space.get("k"), null);
  assert.equal(await space.get("k").exists(), false);
  await space.put("k").value("17");
  assert.equal(await space.get("k"), "17");
  assert.equal(await space.get("k").number(), 17);
  assert.equal(await space.get("k").json(), 17);
  assert.deepEqual(await space.get("k").buffer(), Buffer.from("17"));
  assert.equal(await etcd.get(`${prefix}k`).string(), "17");
  assert.equal(
    (
      await space
        .put("k")
        .value(Buffer.from([0, 255]))
        .getPrevious()
    ).value.toString(),
    "17",
  );
  // A serializable read does not wait until the member has the write.
  let read;
  while ((read = await space.get("k").serializable(true).exec()).kvs[0]?.version !== "2") await sleep(10);
  const {
    kvs: [kv],
    header,
  } = read;
  assert.deepEqual([kv.version, kv.value], ["2", Buffer.from([0, 255])]);
  assert.equal(await space.get("k").revision(kv.create_revision), "17");
  assert.equal(await space.get("k").minModRevision(`${Number(header.revision) + 1}`), null);
  await space.put("k").touch();
  assert.equal((await space.get("k").exec()).kvs[0].version, "3");
  assert.equal((await space.delete().key("k").getPrevious()).length, 1);
  assert.equal((await space.delete().key("k")).deleted, "0");
});

inNamespace("ranges", async (space) => {
  for (const name of ["c", "a", "b"]) await space.put(name).value(`${name.charCodeAt(0)}`);
  assert.deepEqual(await space.getAll().numbers(), { a: 97, b: 98, c: 99 });
  assert.deepEqual(await space.getAll().sort("Create", "Descend").keys(), ["b", "a", "c"]);
  assert.deepEqual(await space.getAll().sort("Key", "Ascend").limit(2).strings(), { a: "97", b: "98" });
  assert.deepEqual(Object.keys(await space.getAll().inRange({ start: "b", end: "d" })), ["b", "c"]);
  assert.equal(await space.getAll().prefix("a").count(), 1);
  assert.equal((await space.getAll().keyBuffers()).length, 3);
  assert.equal((await space.delete().inRange(new Range("a", "c"))).deleted, "2");
  assert.equal((await space.delete().all()).deleted, "1");
});

inNamespace("transactions", async (space) => {
  const commit = () =>
    space
      .if("k", "Create", "==", 0)
      .and("other", "Version", "<", 1)
      .then(space.put("k").value("new"))
      .else(space.get("k"), space.delete().key("k"))
      .commit();
  assert.equal((await commit()).succeeded, true);
  const second = await commit();
  assert.equal(second.succeeded, false);
  assert.equal(second.responses[0].response_range.kvs[0].value.toString(), "new");
  assert.equal(second.responses[1].response_delete_range.deleted, "1");
  assert.equal((await space.if("k", "Value", "!=", "x").then(space.put("k").value("y")).commit()).succeeded, false);
  await assert.rejects(
    space.if("k", "Version", "==", 0).then(space.put("k").value(1), space.put("k").value(2)).commit(),
    /duplicate key given in txn request/,
  );
});

inNamespace("software transactions lose no update", async (space) => {
  await space.put("sum").value(0);
  const add = () =>
    space.stm({ retries: 100 }).transact(async (tx) => tx.put("sum").value((await tx.get("sum").number()) + 1));
  await Promise.all(Array.from({ length: 10 }, add));
  assert.equal(await space.get("sum").number(), 10);
});

inNamespace("watches", async (space, prefix) => {
  const first = await space.put("k").value("0");
  const all = await space.watch().prefix("").withPreviousKV().startRevision(first.header.revision).create();
  const seen = [];
  all.on("put", (kv, before) => seen.push(["put", kv.value.toString(), before?.value.toString()]));
  const deleted = once(all, "delete");
  const onlyDeletes = await space.watch().key("k").only("delete").create();
  const unwanted = [];
  onlyDeletes.on("put", (kv) => unwanted.push(kv));
  const filtered = once(onlyDeletes, "delete");
  await space.put("k").value("1");
  await space.delete().key("k");
  const [[kv, before]] = await Promise.all([deleted, filtered]);
  assert.equal(kv.key.toString(), "k");
  assert.equal(before.value.toString(), "1");
  assert.deepEqual(seen, [
    ["put", "0", undefined],
    ["put", "1", "0"],
  ]);
  assert.deepEqual(unwanted, []);
  await Promise.all([all.cancel(), onlyDeletes.cancel()]);
  assert.equal(await etcd.get(`${prefix}k`), null);
});

inNamespace("leases", async (space) => {
  const lease = space.lease(60);
  await lease.put("k").value("v");
  const id = await lease.grant();
  const left = await etcd.leaseClient.leaseTimeToLive({ ID: id, keys: true });
  assert.deepEqual([left.grantedTTL, left.keys.length], ["60", 1]);
  assert.equal((await lease.keepaliveOnce()).TTL, "60");
  assert.ok((await etcd.leaseClient.leaseLeases()).leases.some(({ ID }) => ID === id));
  await lease.revoke();
  assert.equal(await space.get("k"), null);

  // The newer lease is not renewed, so its expiry shows that the older lease's TTL has passed.
  const kept = space.lease(9);
  await kept.put("kept").value("v");
  const gone = await space.watch().key("released").create();
  const ended = once(gone, "delete");
  const released = space.lease(9);
  await released.put("released").value("v");
  released.release();
  await ended;
  assert.equal(await space.get("kept"), "v", "it is renewed");
  await Promise.all([kept.revoke(), gone.cancel()]);
});

inNamespace("a lease that ends elsewhere is lost", async (space) => {
  const lease = space.lease(9);
  const lost = once(lease, "lost");
  await etcd.leaseClient.leaseRevoke({ ID: await lease.grant() });
  await lost;
  assert.ok(lease.revoked());
});

inNamespace("locks", async (space) => {
  await space
    .lock("l")
    .ttl(60)
    .do(async () => {
      await assert.rejects(space.lock("l").acquire(), etcd3.EtcdLockFailedError);
    });
  const lock = await space.lock("l").acquire();
  assert.ok(await lock.leaseId());
  await lock.release();
});

inNamespace("elections", async (space) => {
  const election = space.election("office", 60);
  const first = election.campaign("a");
  await first.wait();
  const observer = await election.observe();
  assert.equal(observer.leader(), "a");
  const changes = [];
  observer.on("change", (value) => changes.push(value));
  await first.proclaim("a2");
  const second = election.campaign("b");
  const elected = once(second, "elected");
  while ((await space.getAll().count()) < 2) await sleep(10);
  assert.equal(await election.leader(), "a2");
  await first.resign();
  await elected;
  while (changes.at(-1) !== "b") await once(observer, "change");
  assert.ok(changes.includes("a2"));
  await observer.cancel();
  await second.resign();
  assert.equal(await election.leader(), undefined);
});

inNamespace("members", async () => {
  const { members } = await etcd.cluster.memberList({});
  assert.deepEqual(members.flatMap((member) => member.clientURLs).sort(), ETCDCTL_ENDPOINTS.split(",").sort());
  if (members.length < 3) return;
  const { member } = await etcd.cluster.memberAdd({ peerURLs: ["http://127.0.0.1:3"], isLearner: true });
  await etcd.cluster.memberUpdate({ ID: member.ID, peerURLs: ["http://127.0.0.1:4"] });
  await assert.rejects(
    etcd.cluster.memberPromote({ ID: member.ID }),
    /can only promote a learner member which is in sync with leader/,
  );
  await etcd.cluster.memberRemove({ ID: member.ID });
  assert.equal((await etcd.cluster.memberList({ linearizable: true })).members.length, members.length);
});

inNamespace("maintenance", async (space) => {
  const status = await etcd.maintenance.status();
  assert.match(status.version, /^3\./);
  assert.ok(Number(status.dbSize) > 0);
  assert.deepEqual((await etcd.maintenance.alarm({ action: "Get", memberID: 0, alarm: "None" })).alarms, []);
  await etcd.maintenance.defragment();
  await space.put("k").value("v");
  assert.ok((await etcd.maintenance.hash()).hash);
  await assert.rejects(etcd.maintenance.downgrade({ action: "Validate", version: "3.0" }), /downgrade/);
  await assert.rejects(
    etcd.maintenance.moveLeader({ targetID: "1" }),
    /etcdserver: (not leader|bad leader transferee)/,
  );
  const { header } = await space.put("k").value("w");
  await etcd.kv.compact({ revision: header.revision, physical: true });
  await assert.rejects(etcd.kv.compact({ revision: header.revision }), /required revision has been compacted/);
});

inNamespace(
  "a snapshot",
  async () => {
    const stream = await etcd.maintenance.snapshot();
    let bytes = 0;
    for await (const { blob } of stream) bytes += blob.length;
    assert.equal(bytes % 512, 32, "whole sectors, and then a SHA-256");
  },
  { skip: !noUsers && "the client sends no token" },
);

inNamespace("users and roles", async (space, prefix) => {
  const role = etcd.role("node-reader");
  await role.create();
  await assert.rejects(etcd.role("node-reader").create(), etcd3.EtcdRoleExistsError);
  await role.grant([
    { permission: "Readwrite", range: Range.prefix(`${prefix}mine/`) },
    { permission: "Read", key: `${prefix}other` },
  ]);
  assert.deepEqual((await role.permissions()).map(({ permission }) => permission).sort(), ["Read", "Readwrite"]);
  const user = etcd.user("node-user");
  await user.create("secret");
  await assert.rejects(etcd.user("node-user").create("secret"), etcd3.EtcdUserExistsError);
  await user.addRole(role);
  assert.deepEqual(
    (await user.roles()).map(({ name }) => name),
    ["node-reader"],
  );
  assert.ok((await etcd.getRoles()).some(({ name }) => name === "node-reader"));
  assert.ok((await etcd.getUsers()).some(({ name }) => name === "node-user"));

  if (!noUsers) {
    const limited = connect("node-user", "secret");
    const own = limited.namespace(prefix);
    await own.put("mine/k").value("v");
    await space.put("other").value("o");
    assert.equal(await own.get("other"), "o");
    await assert.rejects(own.put("other").value("x"), etcd3.EtcdPermissionDeniedError);
    await assert.rejects(own.getAll(), etcd3.EtcdPermissionDeniedError);
    await assert.rejects(limited.getUsers(), etcd3.EtcdPermissionDeniedError);
    await role.revoke({ permission: "Read", key: `${prefix}other` });
    await assert.rejects(own.get("other"), etcd3.EtcdPermissionDeniedError);
    await user.setPassword("another");
    const late = connect("node-user", "secret");
    await assert.rejects(late.get(`${prefix}mine/k`), etcd3.EtcdAuthenticationFailedError);
    limited.close();
    late.close();
  }
  await role.removeUser(user);
  await assert.rejects(user.removeRole(role), etcd3.EtcdRoleNotGrantedError);
  await user.delete();
  await assert.rejects(user.delete(), etcd3.EtcdUserNotFoundError);
  await role.delete();
  await assert.rejects(role.delete(), etcd3.EtcdRoleNotFoundError);
});

inNamespace(
  "a client without a login gets nothing",
  async () => {
    const stranger = new Etcd3({ hosts, credentials });
    await assert.rejects(stranger.get("k"), /user name is empty|permission denied/);
    stranger.close();
  },
  { skip: noUsers },
);
