import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.leader.LeaderLatch;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.framework.recipes.locks.InterProcessReadWriteLock;
import org.apache.curator.retry.RetryForever;

/**
 * Competes for Curator's locks, for locks.py. Each line of input is {@code NAME ACTION PATH}, and
 * each name has its own session and thread. A new holder prints {@code NAME ACTION ZNODE CZXID}.
 */
public class Contenders {
    private final ExecutorService thread = Executors.newSingleThreadExecutor();
    private final CuratorFramework curator;
    private final InterProcessReadWriteLock readWrite;
    private final String path;

    Contenders(String address, String path) {
        this.path = path;
        curator = CuratorFrameworkFactory.newClient(address, new RetryForever(100));
        curator.start();
        readWrite = new InterProcessReadWriteLock(curator, path);
    }

    public static void main(String[] args) throws Exception {
        Map<String, Contenders> all = new HashMap<>();
        new BufferedReader(new InputStreamReader(System.in)).lines().map(line -> line.split(" ")).forEach(words -> {
            Contenders contender = all.computeIfAbsent(words[0], name -> new Contenders(args[0], words[2]));
            contender.thread.execute(() -> {
                try {
                    String znode = contender.run(words[1]);
                    if (znode != null) {
                        long czxid = contender.curator.checkExists().forPath(znode).getCzxid();
                        System.out.println(words[0] + " " + words[1] + " " + znode + " " + czxid);
                    }
                } catch (Exception error) {
                    error.printStackTrace();
                }
            });
        });
        System.exit(0);
    }

    /** Returns the znode that now holds the lock, or null after a release. */
    private String run(String action) throws Exception {
        switch (action) {
            case "mutex":
                var mutex = new InterProcessMutex(curator, path) {
                    String znode() {
                        return getLockPath();
                    }
                };
                mutex.acquire();
                return mutex.znode();
            case "latch":
                var latch = new LeaderLatch(curator, path);
                latch.start();
                latch.await();
                return latch.getOurPath();
            case "read":
                readWrite.readLock().acquire();
                return readWrite.readLock().getLockPath();
            case "write":
                readWrite.writeLock().acquire();
                return readWrite.writeLock().getLockPath();
            case "release-write":
                readWrite.writeLock().release();
                return null;
            case "close":
                curator.close();
                return null;
            default:
                throw new IllegalArgumentException(action);
        }
    }
}
