import io.debezium.embedded.Connect;
import io.debezium.engine.ChangeEvent;
import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.DebeziumEngine.RecordCommitter;
import java.io.BufferedInputStream;
import java.io.BufferedOutputStream;
import java.io.DataInputStream;
import java.io.FileInputStream;
import java.io.IOException;
import java.io.OutputStream;
import java.net.Socket;
import java.net.URI;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.List;
import java.util.Properties;
import java.util.UUID;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;
import org.apache.kafka.connect.source.SourceRecord;

import static java.nio.charset.StandardCharsets.UTF_8;

/**
 * Debezium's engine with its outbox event router, and a sink that costs as little as one can.
 *
 * <p>Debezium Server is this engine with a sink. Its own for NATS waits for each message, or makes a future for each; this one writes a
 * whole batch and then reads its acknowledgements, so that what is measured is what the engine can do.
 */
public final class Debezium implements DebeziumEngine.ChangeConsumer<ChangeEvent<SourceRecord, SourceRecord>> {
    /** The certificate of the authority of both servers; null without TLS. */
    private static final String AUTHORITY = System.getenv("PGSSLROOTCERT");

    private final DataInputStream in;
    private final OutputStream out;
    private final String inbox = "_INBOX." + UUID.randomUUID();

    private Debezium(URI nats) throws IOException, GeneralSecurityException {
        Socket socket = new Socket(nats.getHost(), nats.getPort());
        socket.setTcpNoDelay(true);
        if (nats.getScheme().equals("tls")) {
            socket = secure(socket, nats);
        }
        in = new DataInputStream(new BufferedInputStream(socket.getInputStream(), 1 << 16));
        out = new BufferedOutputStream(socket.getOutputStream(), 1 << 16);
        write("CONNECT {\"verbose\":false,\"headers\":true,\"no_responders\":true}\r\nSUB " + inbox + " 1\r\n");
    }

    private static Socket secure(Socket socket, URI nats) throws IOException, GeneralSecurityException {
        // The broker's first line is never encrypted.
        DataInputStream plain = new DataInputStream(socket.getInputStream());
        while (plain.readByte() != '\n') {}
        KeyStore trusted = KeyStore.getInstance(KeyStore.getDefaultType());
        trusted.load(null);
        try (FileInputStream file = new FileInputStream(AUTHORITY)) {
            trusted.setCertificateEntry("authority", CertificateFactory.getInstance("X.509").generateCertificate(file));
        }
        TrustManagerFactory trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(trusted);
        SSLContext context = SSLContext.getInstance("TLS");
        context.init(null, trust.getTrustManagers(), null);
        return context.getSocketFactory().createSocket(socket, nats.getHost(), nats.getPort(), true);
    }

    @Override
    public void handleBatch(
            List<ChangeEvent<SourceRecord, SourceRecord>> events,
            RecordCommitter<ChangeEvent<SourceRecord, SourceRecord>> committer)
            throws InterruptedException {
        try {
            int waiting = 0;
            for (ChangeEvent<SourceRecord, SourceRecord> event : events) {
                SourceRecord message = event.value();
                if (message.headers().lastWithName("id") != null) {
                    publish(message);
                    waiting++;
                }
            }
            out.flush();
            while (waiting > 0) {
                if (acknowledged()) {
                    waiting--;
                }
            }
        } catch (IOException error) {
            throw new IllegalStateException(error);
        }
        for (ChangeEvent<SourceRecord, SourceRecord> event : events) {
            committer.markProcessed(event);
        }
        committer.markBatchFinished();
    }

    private void publish(SourceRecord message) throws IOException {
        String id = message.headers().lastWithName("id").value().toString();
        String type = message.headers().lastWithName("type").value().toString();
        byte[] payload = message.value().toString().getBytes(UTF_8);
        String headers = "NATS/1.0\r\nNats-Msg-Id: " + id + "\r\n\r\n";
        int length = headers.length();
        String subject = message.topic() + "." + type;
        write("HPUB " + subject + " " + inbox + " " + length + " " + (length + payload.length) + "\r\n" + headers);
        out.write(payload);
        write("\r\n");
    }

    /** Reads what the broker says next; returns whether it is that a message is stored. */
    @SuppressWarnings("deprecation") // The protocol is ASCII.
    private boolean acknowledged() throws IOException {
        String line = in.readLine();
        if (line == null || line.startsWith("-ERR")) {
            throw new IOException("the broker says " + line);
        }
        if (line.startsWith("PING")) {
            write("PONG\r\n");
            out.flush();
        }
        if (!line.startsWith("MSG") && !line.startsWith("HMSG")) {
            return false;
        }
        byte[] answer = new byte[Integer.parseInt(line.substring(line.lastIndexOf(' ') + 1)) + 2];
        in.readFully(answer);
        String text = new String(answer, UTF_8);
        if (!text.contains("\"seq\"")) {
            throw new IOException("a message is not stored: " + text);
        }
        return true;
    }

    private void write(String text) throws IOException {
        out.write(text.getBytes(UTF_8));
    }

    /** Takes the URLs of the two servers, the slot and the publication. */
    public static void main(String[] args) throws IOException, GeneralSecurityException {
        URI postgres = URI.create(args[0]);
        Properties options = new Properties();
        String[][] all = {
            {"name", "bench"},
            {"topic.prefix", "bench"},
            {"connector.class", "io.debezium.connector.postgresql.PostgresConnector"},
            {"offset.storage", "org.apache.kafka.connect.storage.MemoryOffsetBackingStore"},
            {"database.hostname", postgres.getHost()},
            {"database.port", Integer.toString(postgres.getPort())},
            {"database.user", postgres.getUserInfo()},
            {"database.dbname", postgres.getPath().substring(1)},
            {"database.sslmode", AUTHORITY == null ? "disable" : "require"},
            {"plugin.name", "pgoutput"},
            {"slot.name", args[2]},
            {"publication.name", args[3]},
            {"publication.autocreate.mode", "disabled"},
            {"snapshot.mode", "no_data"},
            {"tombstones.on.delete", "false"},
            // By default it rests for half a second when there is nothing.
            {"poll.interval.ms", "5"},
            // Four times the defaults. The limit in bytes keeps large payloads within the heap.
            {"max.batch.size", "8192"},
            {"max.queue.size", "32768"},
            {"max.queue.size.in.bytes", Integer.toString(128 << 20)},
            // It would add headers that the sink does not send, and compute quantiles that nobody reads.
            {"extended.headers.enabled", "false"},
            {"statistics.metrics.enabled", "false"},
            {"transforms", "outbox"},
            {"transforms.outbox.type", "io.debezium.transforms.outbox.EventRouter"},
            {"transforms.outbox.table.field.event.key", "aggregate_id"},
            {"transforms.outbox.route.by.field", "aggregate_type"},
            {"transforms.outbox.route.topic.replacement", "outbox.${routedByValue}"},
            {"transforms.outbox.table.fields.additional.placement", "event_type:header:type"},
        };
        for (String[] option : all) {
            options.setProperty(option[0], option[1]);
        }
        DebeziumEngine.create(Connect.class)
                .using(options)
                .using((success, message, error) -> {
                    System.err.println(message);
                    if (error != null) {
                        error.printStackTrace();
                    }
                })
                .notifying(new Debezium(URI.create(args[1])))
                .build()
                .run();
    }
}
