package tenure;

import java.io.File;
import java.io.IOException;
import java.lang.ProcessBuilder.Redirect;
import java.nio.file.Files;
import java.util.ArrayList;
import java.util.List;

/** A process of Tenure where Java tests expect ZooKeeper. TENURE is the path of the binary. */
public class Member {
    private static final String SUPER_DIGEST = "DigestAuthenticationProvider.superDigest";

    private final Process process;

    /** The tests choose `port`, for their clients. A lone member binds no port for peers. */
    public Member(File parent, int port, List<String> flags) throws IOException {
        parent.mkdirs();
        List<String> command = new ArrayList<>(List.of(System.getenv("TENURE")));
        String superDigest = System.getProperty("zookeeper." + SUPER_DIGEST);
        // Only a zoo.cfg can name a super user.
        if (superDigest == null) {
            command.add("serve");
        } else {
            File file = new File(parent, "zoo.cfg");
            Files.write(file.toPath(), List.of("dataDir=" + new File(parent, "unused"), "clientPort=" + port, "tickTime=2000",
                    SUPER_DIGEST + "=" + superDigest));
            command.addAll(List.of("zookeeper", file.getPath()));
        }
        command.addAll(List.of("--unsafe-no-fsync",
                "--data-dir", new File(parent, "tenure").getPath(), "--listen", "127.0.0.1:0",
                "--zookeeper", "127.0.0.1:" + port));
        command.addAll(flags);
        process = new ProcessBuilder(command).redirectErrorStream(true).redirectOutput(Redirect.DISCARD).start();
        Runtime.getRuntime().addShutdownHook(new Thread(process::destroyForcibly));
    }

    public boolean isRunning() {
        return process.isAlive();
    }

    public void join() {
        process.onExit().join();
    }

    public void kill() {
        process.destroyForcibly();
        join();
    }
}
