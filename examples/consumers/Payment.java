// Has a payment provider charge each new order once.
//
// An error ends the program; when it is started again, it gets the same event once more.

import io.nats.client.*;
import io.nats.client.api.ConsumerConfiguration;
import io.nats.client.impl.Headers;
import java.net.URI;
import java.net.URLDecoder;
import java.net.URLEncoder;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.nio.charset.StandardCharsets;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.time.Duration;
import java.time.ZonedDateTime;

public class Payment {
    static final HttpClient PROVIDER = HttpClient.newHttpClient();
    static final String CHARGED = "outbox\\.order\\.(created|placed)(\\..*)?";

    /** The effect. The provider answers a repeated key as it did the first time, and charges nothing again. */
    static String charge(String id, String order, ZonedDateTime stored) throws Exception {
        var payments = System.getenv("PROVIDER_URL") + "/payments";
        var request = HttpRequest.newBuilder(URI.create(payments)).timeout(Duration.ofSeconds(5))
                .header("Idempotency-Key", id).POST(BodyPublishers.ofString(order));
        // After a day it has forgotten the key, so look for the payment first.
        var old = stored.isBefore(ZonedDateTime.now().minusDays(1));
        var escaped = URLEncoder.encode(id, StandardCharsets.UTF_8).replace("+", "%20");
        if (old) request.uri(URI.create(payments + "/" + escaped)).GET();
        var answer = PROVIDER.send(request.build(), BodyHandlers.ofString());
        if (old && answer.statusCode() == 404) return charge(id, order, ZonedDateTime.now());
        if (answer.statusCode() != 200) throw new Exception("the provider answered " + answer.statusCode());
        return answer.body();
    }

    /** Runs a statement, and returns whether it gave a row. */
    static boolean run(Connection db, String sql, String... values) throws SQLException {
        try (var statement = db.prepareStatement(sql)) {
            for (int n = 0; n < values.length; n++) statement.setString(n + 1, values[n]);
            return statement.execute() && statement.getResultSet().next();
        }
    }

    /** A header that is not plain ASCII arrives as an encoded word of RFC 2047. */
    static String decoded(String header) {
        if (!header.matches("=\\?UTF-8\\?Q\\?[^?]*\\?=")) return header;
        var escaped = header.split("\\?")[3].replace('_', ' ').replace('=', '%').replace("+", "%2B");
        return URLDecoder.decode(escaped, StandardCharsets.UTF_8);
    }

    static void process(Connection db, Message message) throws Exception {
        if (!message.getSubject().matches(CHARGED)) return;
        var headers = message.hasHeaders() ? message.getHeaders() : new Headers();
        var id = headers.getFirst(headers.containsKey("Waljet-Replay-Id") ? "Waljet-Replay-Id" : "Nats-Msg-Id");
        if (id == null || id.isEmpty() || !headers.containsKey("Aggregate-Id")) {
            System.err.println("skipped message " + message.metaData().streamSequence() + ": it is not an event");
        } else if (!run(db, "SELECT FROM payment WHERE event_id = ?", id)) {
            // While no transaction is open: the provider may take long.
            var answer = charge(id, decoded(headers.getFirst("Aggregate-Id")), message.metaData().timestamp());
            run(db, "INSERT INTO payment (event_id, answer) SELECT ?, ? WHERE waljet.first_time_exact('payment', ?)",
                    id, answer, id);
        }
    }

    /** Creates the durable consumer, or checks it. One that {@code waljet seek} has moved stays where it is. */
    static ConsumerContext prepare(StreamContext stream) throws Exception {
        if (!stream.getConsumerNames().contains("payment")) {
            var config = ConsumerConfiguration.builder().durable("payment").filterSubject("outbox.order.>");
            stream.createOrUpdateConsumer(config.maxAckPending(1).ackWait(Duration.ofSeconds(12)).build());
        }
        var info = stream.getConsumerInfo("payment");
        if (info.getDelivered().getStreamSequence() > stream.getStreamInfo().getStreamState().getLastSequence()) {
            stream.deleteConsumer("payment"); // The stream has lost its end, so this one would skip new events.
            return prepare(stream);
        }
        var config = info.getConsumerConfiguration();
        if (config.getMaxAckPending() != 1 || config.getMaxDeliver() != -1) {
            throw new Exception("durable consumer payment needs max_ack_pending 1 and max_deliver -1");
        }
        return stream.getConsumerContext("payment");
    }

    public static void main(String[] arguments) throws Exception {
        var env = System.getenv();
        // Without prepared statements on the server, it works behind every pooler.
        var address = "jdbc:postgresql://%s:%s/%s?prepareThreshold=0"
                .formatted(env.get("PGHOST"), env.getOrDefault("PGPORT", "5432"), env.get("PGDATABASE"));
        try (var nats = Nats.connect(env.getOrDefault("NATS_URL", "nats://localhost"));
             var db = DriverManager.getConnection(address, env.get("PGUSER"), env.get("PGPASSWORD"))) {
            var stream = nats.getStreamContext(env.getOrDefault("NATS_STREAM", "OUTBOX"));
            while (true) {
                var events = prepare(stream); // again after each pause: the stream may have been replaced
                for (Message message; (message = events.next(Duration.ofSeconds(5))) != null; ) {
                    process(db, message);
                    message.ack(); // only after the commit
                }
            }
        }
    }
}
