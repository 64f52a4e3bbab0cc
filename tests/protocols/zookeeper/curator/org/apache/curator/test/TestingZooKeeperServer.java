package org.apache.curator.test;

import java.io.Closeable;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.stream.Collectors;
import tenure.Member;

/** Starts a member of Tenure where Curator's own tests start ZooKeeper. */
public class TestingZooKeeperServer implements Closeable {
    private final QuorumConfigBuilder group;
    private final InstanceSpec spec;
    private final int port;
    private Member member;

    public TestingZooKeeperServer(QuorumConfigBuilder group) {
        this(group, 0);
    }

    public TestingZooKeeperServer(QuorumConfigBuilder group, int at) {
        this.group = group;
        this.spec = group.getInstanceSpec(at);
        // A single server may be given no port, and then chooses its own.
        this.port = spec.getPort() > 0 ? spec.getPort() : InstanceSpec.getRandomPort();
    }

    public Collection<InstanceSpec> getInstanceSpecs() {
        return group.getInstanceSpecs();
    }

    public InstanceSpec getInstanceSpec() {
        return spec;
    }

    public int getLocalPort() {
        return port;
    }

    ZooKeeperMainFace getMain() {
        throw new UnsupportedOperationException("this is a process");
    }

    public void start() throws Exception {
        if (member != null) {
            return;
        }
        List<String> flags = new ArrayList<>(
                List.of("--name", "n" + spec.getServerId(), "--peer-listen", "127.0.0.1:" + spec.getQuorumPort()));
        if (group.size() > 1) {
            // Curator's tests expect ZooKeeper's rule: a new ensemble serves once a majority is up.
            flags.add("--bootstrap-with-majority");
            flags.addAll(List.of("--insecure", "--cluster", group.getInstanceSpecs().stream()
                    .map(it -> "n" + it.getServerId() + "=127.0.0.1:" + it.getQuorumPort()).collect(Collectors.joining(","))));
        }
        member = new Member(spec.getDataDirectory(), port, flags);
        while (member.isRunning() && !responds()) {
            Thread.sleep(20);
        }
    }

    private boolean responds() {
        try (Socket socket = new Socket()) {
            socket.connect(new InetSocketAddress("127.0.0.1", port), 100);
            socket.getOutputStream().write("ruok".getBytes(StandardCharsets.US_ASCII));
            return socket.getInputStream().read() == 'i';
        } catch (IOException notYet) {
            return false;
        }
    }

    public void stop() throws IOException {
        kill();
    }

    public void kill() {
        if (member != null) {
            member.kill();
            member = null;
        }
    }

    public void restart() throws Exception {
        kill();
        start();
    }

    @Override
    public void close() throws IOException {
        kill();
        if (spec.deleteDataDirectoryOnClose()) {
            DirectoryUtils.deleteRecursively(spec.getDataDirectory());
        }
    }
}
