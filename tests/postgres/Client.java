import java.math.BigDecimal;
import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.sql.Timestamp;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;

/** Reads the catalog and runs queries with pgJDBC. The arguments are the URL, the user and the password. */
public class Client {
    static List<String> column(ResultSet rows, String name) throws SQLException {
        List<String> values = new ArrayList<>();
        while (rows.next()) {
            values.add(rows.getString(name));
        }
        return values;
    }

    static void printCatalog(DatabaseMetaData catalog) throws SQLException {
        System.out.println("tables: " + String.join(" ", column(catalog.getTables(null, "public", "%", new String[] {"TABLE"}), "TABLE_NAME")));
        System.out.println("columns: " + String.join(" ", column(catalog.getColumns(null, null, "trades", "%"), "COLUMN_NAME")));
        ResultSet price = catalog.getColumns(null, "public", "trades", "price");
        price.next();
        System.out.println("price: " + price.getString("TYPE_NAME") + " " + price.getInt("COLUMN_SIZE") + " " + price.getInt("DECIMAL_DIGITS"));
        int keys = column(catalog.getPrimaryKeys(null, "public", "trades"), "COLUMN_NAME").size()
            + column(catalog.getImportedKeys(null, "public", "trades"), "FK_NAME").size()
            + column(catalog.getIndexInfo(null, "public", "trades", false, true), "INDEX_NAME").size()
            + column(catalog.getFunctions(null, "public", "%"), "FUNCTION_NAME").size();
        System.out.println("keys: " + keys);
        if (!column(catalog.getSchemas(), "TABLE_SCHEM").contains("public")
            || !column(catalog.getCatalogs(), "TABLE_CAT").contains("market")
            || !column(catalog.getTypeInfo(), "TYPE_NAME").contains("timestamptz")) {
            throw new AssertionError("the catalog lacks a schema, the database or a type");
        }
    }

    public static void main(String[] arguments) throws SQLException {
        try (Connection connection = DriverManager.getConnection(arguments[0], arguments[1], arguments[2])) {
            connection.setReadOnly(true);
            connection.getTransactionIsolation();
            printCatalog(connection.getMetaData());
            PreparedStatement query =
                connection.prepareStatement("SELECT price, time, tags FROM trades WHERE symbol = ? AND price < ? AND time > ? LIMIT ?");
            // From the fifth run on, the driver names the statement and asks for binary values.
            for (int run = 0; run < 7; run++) {
                query.setString(1, "ABC");
                query.setBigDecimal(2, new BigDecimal("10.2"));
                query.setTimestamp(3, Timestamp.from(Instant.parse("2025-03-04T09:30:00Z")));
                query.setInt(4, 5);
                for (ResultSet rows = query.executeQuery(); rows.next(); ) {
                    String tags = Arrays.toString((Object[]) rows.getArray(3).getArray());
                    System.out.println(rows.getBigDecimal(1) + " " + rows.getTimestamp(2).toInstant() + " " + tags);
                }
            }
            connection.setAutoCommit(false);
            Statement series = connection.createStatement();
            series.setFetchSize(700);
            System.out.println("fetched: " + column(series.executeQuery("SELECT value FROM generate_series(1, 5000)"), "value").size());
            connection.commit();
        }
    }
}
