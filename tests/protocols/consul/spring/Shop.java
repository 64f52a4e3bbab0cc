package shop;

import java.util.List;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;

/** A service that registers itself, and lists the ports of its healthy instances. */
@SpringBootApplication
@RestController
public class Shop {
    private final DiscoveryClient discovery;

    Shop(DiscoveryClient discovery) {
        this.discovery = discovery;
    }

    @GetMapping("/instances")
    List<Integer> instances() {
        return discovery.getInstances("shop").stream().map(ServiceInstance::getPort).sorted().toList();
    }

    public static void main(String[] args) {
        SpringApplication.run(Shop.class, args);
    }
}
