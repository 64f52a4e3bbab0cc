import java.util.Properties;
import org.apache.solr.embedded.JettyConfig;
import org.apache.solr.embedded.JettySolrRunner;

/** {@code Node HOME PORT} runs a node of SolrCloud. The property {@code zkHost} names its ZooKeeper. */
public class Node {
    public static void main(String[] args) throws Exception {
        JettyConfig jetty = JettyConfig.builder().setPort(Integer.parseInt(args[1])).build();
        new JettySolrRunner(args[0], new Properties(), jetty).start();
        Thread.currentThread().join();
    }
}
