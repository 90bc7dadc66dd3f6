// An order and its event in one transaction, with JDBC.

import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;

void pay(Connection connection, long order) throws SQLException {
    connection.setAutoCommit(false);
    try (var change = connection.prepareStatement("UPDATE orders SET state = 'paid' WHERE id = ?");
         var event = connection.prepareStatement("""
             INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
             VALUES ('order', ?, 'paid', ?::jsonb)""")) {
        change.setLong(1, order);
        change.executeUpdate();
        event.setString(1, Long.toString(order));
        event.setString(2, "{\"by\": \"card\"}");
        event.executeUpdate();
        connection.commit();
    } catch (SQLException failed) {
        connection.rollback();
        throw failed;
    }
}

void main() throws SQLException {
    var url = URI.create(System.getenv("DATABASE_URL"));
    var user = url.getUserInfo().split(":", 2);
    var address = "jdbc:postgresql://" + url.getHost() + ":" + url.getPort() + url.getPath();
    try (var connection = DriverManager.getConnection(address, user[0], user.length > 1 ? user[1] : "")) {
        pay(connection, 42);
    }
}
