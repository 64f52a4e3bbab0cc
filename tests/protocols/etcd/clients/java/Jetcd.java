import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Election;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.auth.Permission;
import io.etcd.jetcd.election.LeaderResponse;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.maintenance.SnapshotResponse;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.CompactOption;
import io.etcd.jetcd.options.DeleteOption;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.LeaseOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.watch.WatchEvent;
import io.grpc.stub.StreamObserver;
import java.io.ByteArrayOutputStream;
import java.io.File;
import java.net.URI;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;

/**
 * All calls of the unmodified Java client jetcd. The variables of etcdctl contain the address of the
 * server and the login.
 *
 * <p>Run it from its source: {@code java -cp 'DIRECTORY/*' Jetcd.java [TEST...]}. It has no test runner,
 * because one would take longer to start than the tests take.
 */
public class Jetcd {
    static final Map<String, String> ENV = System.getenv();
    static final String[] ENDPOINTS = ENV.get("ETCDCTL_ENDPOINTS").split(",");
    static final String USER = ENV.get("ETCDCTL_USER");
    static final Client etcd = connect(USER, ENV.get("ETCDCTL_PASSWORD"));

    interface Body {
        void run(String prefix) throws Exception;
    }

    public static void main(String[] args) {
        // Otherwise jetcd's Vert.x creates a temporary directory, which `halt` would leave behind.
        System.setProperty("vertx.disableFileCPResolving", "true");
        Map<String, Body> tests = new LinkedHashMap<>();
        tests.put("put, get and delete", Jetcd::putGetDelete);
        tests.put("ranges", Jetcd::ranges);
        tests.put("transactions", Jetcd::transactions);
        tests.put("a namespace", Jetcd::namespace);
        tests.put("watches", Jetcd::watches);
        tests.put("a watch of what is compacted", Jetcd::compaction);
        tests.put("leases", Jetcd::leases);
        tests.put("locks", Jetcd::locks);
        tests.put("elections", Jetcd::elections);
        tests.put("members", Jetcd::members);
        tests.put("maintenance", Jetcd::maintenance);
        tests.put("users and roles", Jetcd::users);
        if (args.length > 0) {
            tests.keySet().retainAll(List.of(args));
        }
        int failed = 0;
        for (Map.Entry<String, Body> test : tests.entrySet()) {
            try {
                test.getValue().run("jetcd/" + test.getKey() + "/");
                System.out.println("ok   " + test.getKey());
            } catch (Throwable e) {
                failed++;
                System.out.println("FAIL " + test.getKey() + "\nrepeat: '" + test.getKey() + "'");
                e.printStackTrace(System.out);
            }
        }
        System.out.println((tests.size() - failed) + " passed, " + failed + " failed");
        // The threads of the client would keep the process running for some seconds.
        Runtime.getRuntime().halt(failed == 0 && !tests.isEmpty() ? 0 : 1);
    }

    static void putGetDelete(String prefix) throws Exception {
        KV kv = etcd.getKVClient();
        ByteSequence key = bytes(prefix + "k");
        equal(0L, ok(kv.get(key)).getCount());
        long first = ok(kv.put(key, bytes("1"))).getHeader().getRevision();
        equal("1", text(ok(kv.put(key, bytes("2"), PutOption.builder().withPrevKV().build())).getPrevKv().getValue()));
        equal("2", value(prefix + "k"));
        equal("1", text(ok(kv.get(key, GetOption.builder().withRevision(first).build())).getKvs().get(0).getValue()));
        catchUp();
        equal(2L, ok(kv.get(key, GetOption.builder().withSerializable(true).build())).getKvs().get(0).getVersion());
        equal("2", text(ok(kv.delete(key, DeleteOption.builder().withPrevKV(true).build())).getPrevKvs().get(0).getValue()));
        equal(0L, ok(kv.delete(key)).getDeleted());
        refused("etcdserver: key is not provided", kv.put(ByteSequence.EMPTY, bytes("x")));
    }

    static void ranges(String prefix) throws Exception {
        KV kv = etcd.getKVClient();
        for (String name : new String[] {"c", "a", "b"}) {
            ok(kv.put(bytes(prefix + name), bytes(name)));
        }
        Consumer<GetOption.Builder> prefixed = options -> options.isPrefix(true);
        equal(List.of("a", "b", "c"), names(prefix, prefixed));
        equal(List.of("b", "a"), names(prefix, prefixed.andThen(options ->
            options.withSortField(GetOption.SortTarget.CREATE).withSortOrder(GetOption.SortOrder.DESCEND).withLimit(2))));
        equal(List.of("a", "b"), names(prefix, options -> options.withRange(bytes(prefix + "c")).withKeysOnly(true)));
        equal(3L, ok(kv.get(bytes(prefix), GetOption.builder().isPrefix(true).withCountOnly(true).build())).getCount());
        equal(3L, ok(kv.delete(bytes(prefix), DeleteOption.builder().isPrefix(true).build())).getDeleted());
    }

    static void transactions(String prefix) throws Exception {
        KV kv = etcd.getKVClient();
        ByteSequence key = bytes(prefix + "k");
        Cmp absent = new Cmp(key, Cmp.Op.EQUAL, CmpTarget.createRevision(0));
        Op put = Op.put(key, bytes("new"), PutOption.DEFAULT);
        Op nested = Op.txn(new Cmp[] {new Cmp(key, Cmp.Op.GREATER, CmpTarget.version(0))}, new Op[] {Op.get(key, GetOption.DEFAULT)}, new Op[0]);
        check(ok(kv.txn().If(absent).Then(put, nested).commit()).isSucceeded(), "the key was there");
        var second = ok(kv.txn().If(absent).Then(put).Else(Op.get(key, GetOption.DEFAULT), Op.delete(key, DeleteOption.DEFAULT)).commit());
        check(!second.isSucceeded(), "the key was not there");
        equal("new", text(second.getGetResponses().get(0).getKvs().get(0).getValue()));
        equal(1L, second.getDeleteResponses().get(0).getDeleted());
        refused("etcdserver: duplicate key given in txn request", kv.txn().Then(put, put).commit());
    }

    static void namespace(String prefix) throws Exception {
        try (Client inner = builder(USER, ENV.get("ETCDCTL_PASSWORD")).namespace(bytes(prefix)).build()) {
            ok(inner.getKVClient().put(bytes("k"), bytes("v")));
            equal("v", value(prefix + "k"));
            equal("k", text(ok(inner.getKVClient().get(bytes("k"))).getKvs().get(0).getKey()));
        }
    }

    static void watches(String prefix) throws Exception {
        KV kv = etcd.getKVClient();
        long first = ok(kv.put(bytes(prefix + "k"), bytes("1"))).getHeader().getRevision();
        BlockingQueue<WatchEvent> events = new LinkedBlockingQueue<>();
        WatchOption all = WatchOption.builder().isPrefix(true).withRevision(first).withPrevKV(true).withRequireLeader(true).build();
        WatchOption deletes = WatchOption.builder().withNoPut(true).withCreateNotify(true).build();
        BlockingQueue<WatchEvent> deleted = new LinkedBlockingQueue<>();
        CompletableFuture<Void> created = new CompletableFuture<>();
        BlockingQueue<Boolean> progress = new LinkedBlockingQueue<>();
        try (Watch.Watcher one = etcd.getWatchClient().watch(bytes(prefix), all, response -> {
                if (response.isProgressNotify()) {
                    progress.add(true);
                }
                events.addAll(response.getEvents());
            });
            Watch.Watcher two = etcd.getWatchClient().watch(bytes(prefix + "k"), deletes, response -> {
                created.complete(null);
                deleted.addAll(response.getEvents());
            })) {
            ok(created);
            ok(kv.put(bytes(prefix + "k"), bytes("2")));
            ok(kv.delete(bytes(prefix + "k")));
            equal("1", text(next(events).getKeyValue().getValue()));
            WatchEvent second = next(events);
            equal("2", text(second.getKeyValue().getValue()));
            equal("1", text(second.getPrevKV().getValue()));
            equal(WatchEvent.EventType.DELETE, next(events).getEventType());
            equal(WatchEvent.EventType.DELETE, next(deleted).getEventType());
            etcd.getWatchClient().requestProgress();
            next(progress);
        }
    }

    static void compaction(String prefix) throws Exception {
        KV kv = etcd.getKVClient();
        long first = ok(kv.put(bytes(prefix + "k"), bytes("1"))).getHeader().getRevision();
        ok(kv.put(bytes(prefix + "k"), bytes("2")));
        ok(kv.compact(first + 1, CompactOption.builder().withCompactPhysical(true).build()));
        refused("etcdserver: mvcc: required revision has been compacted", kv.compact(first));
        catchUp();
        CompletableFuture<Void> ended = new CompletableFuture<>();
        try (Watch.Watcher old = etcd.getWatchClient().watch(bytes(prefix + "k"), WatchOption.builder().withRevision(first).build(),
                Watch.listener(response -> { }, ended::completeExceptionally))) {
            refused("required revision has been compacted", ended);
        }
    }

    static void leases(String prefix) throws Exception {
        var leases = etcd.getLeaseClient();
        long lease = ok(leases.grant(60)).getID();
        ok(etcd.getKVClient().put(bytes(prefix + "k"), bytes("v"), PutOption.builder().withLeaseId(lease).build()));
        var status = ok(leases.timeToLive(lease, LeaseOption.builder().withAttachedKeys().build()));
        equal(60L, status.getGrantedTTL());
        equal(prefix + "k", text(status.getKeys().get(0)));
        equal(60L, ok(leases.keepAliveOnce(lease)).getTTL());
        BlockingQueue<LeaseKeepAliveResponse> renewed = new LinkedBlockingQueue<>();
        try (var keeping = leases.keepAlive(lease, observer(renewed))) {
            equal(60L, next(renewed).getTTL());
        }
        ok(leases.revoke(lease));
        equal(null, value(prefix + "k"));
        refused("etcdserver: requested lease not found", leases.revoke(lease));
    }

    static void locks(String prefix) throws Exception {
        long first = ok(etcd.getLeaseClient().grant(3600)).getID();
        long second = ok(etcd.getLeaseClient().grant(3600)).getID();
        var held = ok(etcd.getLockClient().lock(bytes(prefix), first));
        var waiting = etcd.getLockClient().lock(bytes(prefix), second);
        awaitKeys(prefix, 2);
        check(!waiting.isDone(), "two have the lock");
        ok(etcd.getLockClient().unlock(held.getKey()));
        ok(etcd.getLockClient().unlock(ok(waiting).getKey()));
        refused("etcdserver: requested lease not found", etcd.getLockClient().lock(bytes(prefix), 4711));
    }

    static void elections(String prefix) throws Exception {
        Election elections = etcd.getElectionClient();
        ByteSequence office = bytes(prefix);
        long first = ok(etcd.getLeaseClient().grant(3600)).getID();
        long second = ok(etcd.getLeaseClient().grant(3600)).getID();
        BlockingQueue<String> seen = new LinkedBlockingQueue<>();
        elections.observe(office, new Election.Listener() {
            @Override
            public void onNext(LeaderResponse response) {
                seen.add(text(response.getKv().getValue()));
            }

            @Override
            public void onError(Throwable e) { }

            @Override
            public void onCompleted() { }
        });
        var leader = ok(elections.campaign(office, first, bytes("a"))).getLeader();
        equal("a", next(seen));
        ok(elections.proclaim(leader, bytes("a2")));
        equal("a2", text(ok(elections.leader(office)).getKv().getValue()));
        equal("a2", next(seen));
        var waiting = elections.campaign(office, second, bytes("b"));
        awaitKeys(prefix, 2);
        check(!waiting.isDone(), "two lead");
        ok(elections.resign(leader));
        var other = ok(waiting).getLeader();
        equal("b", next(seen));
        refused("NotLeaderException", elections.proclaim(leader, bytes("late")));
        ok(elections.resign(other));
        refused("NoLeaderException", elections.leader(office));
    }

    static void members(String prefix) throws Exception {
        var cluster = etcd.getClusterClient();
        int count = ok(cluster.listMember()).getMembers().size();
        equal(ENDPOINTS.length, count);
        if (count < 3) {
            return;
        }
        long added = ok(cluster.addMember(List.of(URI.create("http://127.0.0.1:7")), true)).getMember().getId();
        ok(cluster.updateMember(added, List.of(URI.create("http://127.0.0.1:8"))));
        refused("can only promote a learner member which is in sync with leader", cluster.promoteMember(added));
        ok(cluster.removeMember(added));
        catchUp();
        equal(count, ok(cluster.listMember()).getMembers().size());
    }

    static void maintenance(String prefix) throws Exception {
        var maintenance = etcd.getMaintenanceClient();
        var status = ok(maintenance.statusMember(ENDPOINTS[0]));
        check(status.getVersion().startsWith("3.") && status.getDbSize() > 0 && status.getLeader() != 0, status.toString());
        equal(0, ok(maintenance.listAlarms()).getAlarms().size());
        check(ok(maintenance.hashKV(ENDPOINTS[0], 0)).getHash() != 0, "no hash");
        ok(maintenance.defragmentMember(ENDPOINTS[0]));
        ByteArrayOutputStream saved = new ByteArrayOutputStream();
        equal((long) saved.size(), ok(maintenance.snapshot(saved)) - saved.size());
        equal(32, saved.size() % 512);
        BlockingQueue<SnapshotResponse> pieces = new LinkedBlockingQueue<>();
        maintenance.snapshot(observer(pieces));
        check(!next(pieces).getBlob().isEmpty(), "an empty snapshot");
        if (ENDPOINTS.length == 3) {
            long other = ok(etcd.getClusterClient().listMember()).getMembers().stream().mapToLong(m -> m.getId()).filter(id -> id != status.getLeader())
                .findFirst().orElseThrow();
            for (String endpoint : ENDPOINTS) {
                try (Client direct = builder(USER, ENV.get("ETCDCTL_PASSWORD"), endpoint).build()) {
                    if (ok(direct.getMaintenanceClient().statusMember(endpoint)).getHeader().getMemberId() == status.getLeader()) {
                        ok(direct.getMaintenanceClient().moveLeader(other));
                    }
                }
            }
            catchUp();
            equal(other, ok(maintenance.statusMember(ENDPOINTS[0])).getLeader());
        }
    }

    static void users(String prefix) throws Exception {
        var auth = etcd.getAuthClient();
        ByteSequence role = bytes("java-role");
        ByteSequence user = bytes("java-user");
        ByteSequence end = bytes(prefix.substring(0, prefix.length() - 1) + "0");
        ok(auth.roleAdd(role));
        ok(auth.roleGrantPermission(role, bytes(prefix), end, Permission.Type.READWRITE));
        equal(Permission.Type.READWRITE, ok(auth.roleGet(role)).getPermissions().get(0).getPermType());
        ok(auth.userAdd(user, bytes("secret")));
        ok(auth.userGrantRole(user, role));
        equal(List.of("java-role"), ok(auth.userGet(user)).getRoles());
        check(ok(auth.userList()).getUsers().contains("java-user") && ok(auth.roleList()).getRoles().contains("java-role"), "not listed");
        refused("etcdserver: user name already exists", auth.userAdd(user, bytes("secret")));
        if (USER != null) {
            try (Client limited = connect("java-user", "secret"); Client wrong = connect("java-user", "wrong"); Client stranger = connect(null, null)) {
                ok(limited.getKVClient().put(bytes(prefix + "k"), bytes("v")));
                refused("etcdserver: permission denied", limited.getKVClient().put(bytes("elsewhere"), bytes("v")));
                refused("etcdserver: permission denied", limited.getAuthClient().userList());
                refused("UNAUTHENTICATED", wrong.getKVClient().get(bytes(prefix + "k")));
                refused("etcdserver: ", stranger.getKVClient().get(bytes(prefix + "k")));
            }
        }
        ok(auth.userChangePassword(user, bytes("another")));
        ok(auth.roleRevokePermission(role, bytes(prefix), end));
        ok(auth.userRevokeRole(user, role));
        ok(auth.userDelete(user));
        ok(auth.roleDelete(role));
        if (USER != null) {
            ok(auth.authDisable());
            ok(auth.authEnable());
            ok(etcd.getKVClient().get(bytes(prefix + "k")));
        }
    }

    static Client connect(String user, String password) {
        return builder(user, password).build();
    }

    static io.etcd.jetcd.ClientBuilder builder(String user, String password, String... endpoints) {
        var builder = Client.builder().endpoints(endpoints.length == 0 ? ENDPOINTS : endpoints);
        if (user != null) {
            builder.user(bytes(user)).password(bytes(password));
        }
        try {
            return ENV.get("ETCDCTL_CACERT") == null ? builder : builder.authority("localhost").sslContext(tls -> tls
                .trustManager(new File(ENV.get("ETCDCTL_CACERT"))).keyManager(new File(ENV.get("ETCDCTL_CERT")), new File(ENV.get("ETCDCTL_KEY"))));
        } catch (javax.net.ssl.SSLException e) {
            throw new IllegalStateException(e);
        }
    }

    static ByteSequence bytes(String text) {
        return ByteSequence.from(text, UTF_8);
    }

    static String text(ByteSequence bytes) {
        return bytes.toString(UTF_8);
    }

    static String value(String key) throws Exception {
        var found = ok(etcd.getKVClient().get(bytes(key))).getKvs();
        return found.isEmpty() ? null : text(found.get(0).getValue());
    }

    /**
     * Waits until all members have the last write, for calls that do not wait for that themselves.
     * The client picks members round robin, and a linearizable read waits.
     */
    static void catchUp() throws Exception {
        for (int i = 0; i < ENDPOINTS.length; i++) {
            value("none");
        }
    }

    /** Waits until a waiter has added its key to the queue. */
    static void awaitKeys(String prefix, int count) throws Exception {
        for (long end = System.nanoTime() + TimeUnit.MINUTES.toNanos(1); names(prefix, options -> options.isPrefix(true)).size() != count; Thread.sleep(10)) {
            check(System.nanoTime() < end, "the queue does not have " + count + " keys");
        }
    }

    static List<String> names(String prefix, Consumer<GetOption.Builder> options) throws Exception {
        GetOption.Builder builder = GetOption.builder();
        options.accept(builder);
        List<String> names = new ArrayList<>();
        ok(etcd.getKVClient().get(bytes(prefix), builder.build())).getKvs().forEach(kv -> names.add(text(kv.getKey()).substring(prefix.length())));
        return names;
    }

    static <T> StreamObserver<T> observer(BlockingQueue<T> queue) {
        return new StreamObserver<>() {
            @Override
            public void onNext(T response) {
                queue.add(response);
            }

            @Override
            public void onError(Throwable e) { }

            @Override
            public void onCompleted() { }
        };
    }

    static <T> T ok(CompletableFuture<T> response) throws Exception {
        return response.get(60, TimeUnit.SECONDS);
    }

    static <T> T next(BlockingQueue<T> queue) throws InterruptedException {
        T item = queue.poll(60, TimeUnit.SECONDS);
        check(item != null, "nothing came");
        return item;
    }

    static void refused(String text, CompletableFuture<?> response) throws Exception {
        try {
            Object got = ok(response);
            throw new AssertionError("not refused: " + got);
        } catch (ExecutionException e) {
            check(e.getCause().toString().contains(text), e.getCause().toString());
        }
    }

    static void equal(Object expected, Object got) {
        check(expected == null ? got == null : expected.equals(got), "expected " + expected + ", got " + got);
    }

    static void check(boolean holds, String otherwise) {
        if (!holds) {
            throw new AssertionError(otherwise);
        }
    }
}
