// Has a payment provider charge each paid order once. An error ends the program; start it again, and it tries the same event once more.

import io.nats.client.Nats;
import io.nats.client.api.ConsumerConfiguration;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.sql.DriverManager;
import java.time.Duration;
import java.time.ZonedDateTime;

public class Payment {
    static final HttpClient PROVIDER = HttpClient.newHttpClient();

    /** The effect. The provider answers a repeated key as it did the first time, and charges nothing again. */
    static String charge(String id, String order, ZonedDateTime stored) throws Exception {
        var payments = System.getenv("PROVIDER_URL") + "/payments";
        var request = HttpRequest.newBuilder(URI.create(payments)).timeout(Duration.ofSeconds(5)).header("Idempotency-Key", id).POST(BodyPublishers.ofString(order));
        // After a day it has forgotten the key, and would charge again. So look for the payment; where that is not possible, let a person decide.
        var old = stored.isBefore(ZonedDateTime.now().minusDays(1));
        if (old) request.uri(URI.create(payments + "/" + id)).GET();
        var answer = PROVIDER.send(request.build(), BodyHandlers.ofString());
        if (old && answer.statusCode() == 404) return charge(id, order, ZonedDateTime.now());
        if (answer.statusCode() != 200) throw new IllegalStateException("the provider answered " + answer.statusCode());
        return answer.body();
    }

    public static void main(String[] arguments) throws Exception {
        var env = System.getenv();
        var address = "jdbc:postgresql://" + env.get("PGHOST") + ":" + env.getOrDefault("PGPORT", "5432") + "/" + env.get("PGDATABASE");
        var config = ConsumerConfiguration.builder().durable("payment").filterSubject("outbox.order.>").ackWait(Duration.ofSeconds(12)).maxAckPending(1);
        try (var nats = Nats.connect(env.getOrDefault("NATS_URL", "nats://localhost"));
             var db = DriverManager.getConnection(address, env.get("PGUSER"), env.get("PGPASSWORD"));
             var known = db.prepareStatement("SELECT FROM payment WHERE event_id = ?");
             // One statement, so that no savepoint can undo the answer alone: the event would count as processed.
             var store = db.prepareStatement("INSERT INTO payment (event_id, answer) SELECT ?, ? WHERE waljet.first_time_exact('payment', ?)")) {
            var events = nats.getStreamContext(env.getOrDefault("NATS_STREAM", "OUTBOX")).createOrUpdateConsumer(config.build());
            while (true) {
                var message = events.next(Duration.ofMinutes(1));
                if (message == null) continue;
                // A copy that waljet replay made is the same payment.
                var id = java.util.Objects.requireNonNullElse(message.getHeaders().getFirst("Waljet-Replay-Id"),
                        message.getHeaders().getFirst("Nats-Msg-Id"));
                known.setString(1, id);
                if (!known.executeQuery().next()) {
                    // While no transaction is open: the provider may take long.
                    var answer = charge(id, message.getHeaders().getFirst("Aggregate-Id"), message.metaData().timestamp());
                    store.setString(1, id);
                    store.setString(2, answer);
                    store.setString(3, id);
                    store.executeUpdate();
                }
                message.ack(); // only after the commit
            }
        }
    }
}
