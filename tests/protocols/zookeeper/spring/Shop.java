package shop;

import java.util.Scanner;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.jdbc.UncategorizedSQLException;
import org.springframework.jdbc.core.JdbcTemplate;

/** The application around the code of docs/guides/java.md. It runs one command for each line of input. */
@SpringBootApplication
public class Shop {
  private static final Scanner INPUT = new Scanner(System.in);
  private static JdbcTemplate db;

  public static void main(String[] args) throws Exception {
    try (var context = SpringApplication.run(Shop.class, args)) {
      db = context.getBean(JdbcTemplate.class);
      var orders = context.getBean(Orders.class);
      reply("ready");
      while (INPUT.hasNextLine()) {
        try {
          switch (INPUT.nextLine()) {
            case "report" -> context.getBean(NightlyReport.class).send();
            case "price" -> context.getBean(Prices.class).update();
            case "ship" -> orders.ship("held");
            case "count" -> {
              for (int i = 0; i < 100; i++) orders.ship("counted");
            }
            default -> throw new IllegalArgumentException("unknown command");
          }
          reply("done");
        } catch (UncategorizedSQLException refused) {
          reply(refused.getSQLException().getSQLState());
        }
      }
    }
  }

  static void sendReport() {
    hold();
  }

  static void ship(String order) {
    if (order.equals("held")) {
      hold();
    } else {
      // Without mutual exclusion, this loses updates.
      db.update("update shipped set total = ?", db.queryForObject("select total from shipped", Integer.class) + 1);
    }
  }

  static int calculatePrice() {
    return Integer.parseInt(hold());
  }

  /** Keeps the lock until the test sends a line. */
  private static String hold() {
    reply("holding");
    return INPUT.nextLine();
  }

  private static void reply(String text) {
    System.out.println("reply: " + text);
  }
}
