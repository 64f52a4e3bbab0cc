import org.apache.hadoop.hbase.TableName;
import org.apache.hadoop.hbase.client.ColumnFamilyDescriptorBuilder;
import org.apache.hadoop.hbase.client.Connection;
import org.apache.hadoop.hbase.client.ConnectionFactory;
import org.apache.hadoop.hbase.client.Put;
import org.apache.hadoop.hbase.client.Result;
import org.apache.hadoop.hbase.client.Scan;
import org.apache.hadoop.hbase.client.Table;
import org.apache.hadoop.hbase.client.TableDescriptorBuilder;
import org.apache.hadoop.hbase.util.Bytes;

/** {@code Rows FIRST COUNT} adds numbered rows to a table, and then prints the keys of all its rows. */
public class Rows {
    private static final TableName ORDERS = TableName.valueOf("orders");
    private static final byte[] FAMILY = Bytes.toBytes("f");

    public static void main(String[] args) throws Exception {
        int first = Integer.parseInt(args[0]);
        int count = Integer.parseInt(args[1]);
        try (Connection hbase = ConnectionFactory.createConnection(); Table table = hbase.getTable(ORDERS)) {
            if (first == 0) {
                TableDescriptorBuilder orders = TableDescriptorBuilder.newBuilder(ORDERS)
                        .setColumnFamily(ColumnFamilyDescriptorBuilder.of(FAMILY));
                hbase.getAdmin().createTable(orders.build(), new byte[][] {Bytes.toBytes("5")});
            }
            for (int number = first; number < first + count; number++) {
                byte[] key = Bytes.toBytes(Integer.toString(number));
                table.put(new Put(key).addColumn(FAMILY, FAMILY, key));
            }
            for (Result row : table.getScanner(new Scan())) {
                System.out.println(Bytes.toString(row.getRow()));
            }
        }
    }
}
