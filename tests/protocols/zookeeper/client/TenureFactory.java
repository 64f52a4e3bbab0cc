import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.List;
import java.util.Map;
import org.apache.zookeeper.server.ServerCnxn;
import org.apache.zookeeper.server.ServerCnxnFactory;
import org.apache.zookeeper.server.ZooKeeperServer;
import tenure.Member;

/** Starts a member of Tenure where ZooKeeper's own tests start a server. */
public class TenureFactory extends ServerCnxnFactory {
    private InetSocketAddress address;
    private Member member;

    @Override
    public void configure(InetSocketAddress address, int most, int backlog, boolean secure) {
        this.address = address;
    }

    @Override
    public void startup(ZooKeeperServer server, boolean starts) throws IOException {
        setZooKeeperServer(server);
        // ZooKeeper's own build gives its tests this super user, with the password `test`.
        System.getProperties().putIfAbsent(
                "zookeeper.DigestAuthenticationProvider.superDigest", "super:D/InIHSb7yEEbrWz8b9l71RjZJU=");
        member = new Member(server.getTxnLogFactory().getSnapDir(), address.getPort(), List.of());
    }

    @Override
    public void shutdown() {
        if (member != null) {
            member.kill();
        }
    }

    @Override
    public void join() {
        member.join();
    }

    @Override
    public InetSocketAddress getLocalAddress() {
        return address;
    }

    @Override
    public int getLocalPort() {
        return address.getPort();
    }

    @Override
    public Iterable<ServerCnxn> getConnections() {
        return List.of();
    }

    @Override
    public Iterable<Map<String, Object>> getAllConnectionInfo(boolean brief) {
        return List.of();
    }

    @Override
    public int getMaxClientCnxnsPerHost() {
        return 0;
    }

    @Override
    public int getSocketListenBacklog() {
        return 0;
    }

    @Override
    public void setMaxClientCnxnsPerHost(int most) {}

    @Override
    public void reconfigure(InetSocketAddress address) {}

    @Override
    public void start() {}

    @Override
    public void closeAll(ServerCnxn.DisconnectReason reason) {}

    @Override
    public void resetAllConnectionStats() {}
}
