// Writes one invoice for each event, and those of one order in the order of its events.
//
// `java Billing.java` reads all events, one after the other. Where the subjects end in {partition:4}, `java Billing.java 0 1 2 3`
// reads the partitions side by side. An error ends the program; when it is started again, it gets the same event once more.

import io.nats.client.Nats;
import io.nats.client.api.ConsumerConfiguration;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Map;

public class Billing {
    static final Map<String, String> ENV = System.getenv();

    /** The effect. Use {@code db} for all that it writes. */
    static void bill(Connection db, String eventId, String orderId) throws SQLException {
        try (var insert = db.prepareStatement("INSERT INTO invoice (event_id, order_id) VALUES (?, ?)")) {
            insert.setString(1, eventId);
            insert.setString(2, orderId);
            insert.executeUpdate();
        }
    }

    static void consume(io.nats.client.Connection nats, String durable, String subject) {
        var address = "jdbc:postgresql://" + ENV.get("PGHOST") + ":" + ENV.getOrDefault("PGPORT", "5432") + "/" + ENV.get("PGDATABASE");
        try (var db = DriverManager.getConnection(address, ENV.get("PGUSER"), ENV.get("PGPASSWORD"));
             var firstTime = db.prepareStatement("SELECT waljet.first_time_exact('billing', ?)")) {
            db.setAutoCommit(false);
            // With several events under way, one that is delivered again would be overtaken by later ones.
            var config = ConsumerConfiguration.builder().durable(durable).filterSubject(subject).ackWait(Duration.ofSeconds(5)).maxAckPending(1);
            var events = nats.getStreamContext(ENV.getOrDefault("NATS_STREAM", "OUTBOX")).createOrUpdateConsumer(config.build());
            while (true) {
                var message = events.next(Duration.ofMinutes(1));
                if (message == null) continue;
                var id = java.util.Objects.requireNonNullElse(message.getHeaders().getFirst("Waljet-Replay-Id"),
                        message.getHeaders().getFirst("Nats-Msg-Id"));
                firstTime.setString(1, id);
                var answer = firstTime.executeQuery();
                answer.next();
                // An error has to end this transaction. If the effect alone is rolled back, to a savepoint, the event counts as processed and is lost.
                if (answer.getBoolean(1)) bill(db, id, message.getHeaders().getFirst("Aggregate-Id"));
                db.commit();
                message.ack(); // only after the commit
            }
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
    }

    public static void main(String[] partitions) throws Exception {
        var nats = Nats.connect(ENV.getOrDefault("NATS_URL", "nats://localhost"));
        for (var n : partitions) new Thread(() -> consume(nats, "billing-" + n, "outbox.*.*." + n)).start();
        if (partitions.length == 0) consume(nats, "billing", "outbox.>");
    }
}
