//! What servers hold of a relay: positions in the WAL, and streams with their messages.

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::Context as JetStream;
use async_nats::{HeaderMap, HeaderName, HeaderValue};
use serde_json::{Value, json};
use tokio_postgres::Client;
use waljet_testbed::Rig;

use crate::broker;

/// The streams of a relay, in the order in which they are made.
const STREAMS: [&str; 4] = ["OUTBOX", "KV_waljet", "KV_waljet_dead_letters", "WALJET_ATTEMPTS"];

/// For each transaction with events, in order: where it was committed, where its commit ends, and its time in three ways.
pub type Commits = Vec<Vec<String>>;

/// Reads the transactions that a slot would send.
pub async fn commits(client: &Client, slot: &str) -> Result<Commits> {
    // `C` of pgoutput: a byte, the two positions and the time. Only transactions with an `I` or an `M` have events.
    let sql = "
        WITH sent AS (
            SELECT * FROM pg_logical_slot_peek_binary_changes(
                $1, NULL, NULL, 'proto_version', '1', 'publication_names', 'waljet', 'messages', 'true') WITH ORDINALITY
        ), ends AS (
            SELECT ordinality, encode(data, 'hex') AS hex FROM sent
            WHERE get_byte(data, 0) = ascii('C') AND xid::text IN (SELECT xid::text FROM sent WHERE get_byte(data, 0) IN (ascii('I'), ascii('M')))
        ), numbers AS (
            SELECT ordinality, ('x' || substr(hex, 5, 16))::bit(64)::bigint AS begins, ('x' || substr(hex, 21, 16))::bit(64)::bigint AS ends,
                   ('x' || substr(hex, 37, 16))::bit(64)::bigint AS micros FROM ends
        )
        SELECT ('0/0'::pg_lsn + begins)::text, ('0/0'::pg_lsn + ends)::text, at::text,
               to_char(at, 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"'), (micros + 946684800000000)::text
        FROM numbers, LATERAL (SELECT '2000-01-01'::timestamptz + micros * interval '1 microsecond' AS at) times ORDER BY ordinality";
    client.batch_execute("SET timezone = 'GMT'").await?;
    let rows = client.query(sql, &[&slot]).await.with_context(|| format!("read what slot {slot} sends"))?;
    rows.iter().map(|row| (0..row.len()).map(|column| Ok(row.try_get(column)?)).collect()).collect()
}

/// Returns what a checkpoint of format 1 has in `publication`: it changes with all that decides which rows are sent.
pub async fn shape_of_publication(client: &Client) -> Result<String> {
    let sql = "
        SELECT concat_ws(':', t.oid, hashtextextended(concat_ws(';', p.oid, p.xmin, p.pubinsert, p.pubviaroot, p.puballtables,
            t.relkind, t.relpersistence, t.relnamespace, concat_ws(':', t.oid, r.oid, r.xmin), t.oid), 0))
        FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid JOIN pg_class t ON t.oid = r.prrelid WHERE p.pubname = 'waljet'";
    Ok(client.query_one(sql, &[]).await.context("read the publication")?.try_get(0)?)
}

/// Returns the relay's SQL objects: a line for each column of a table or a view, and for each parameter, result and
/// possible list of arguments of a function.
pub(super) async fn objects(client: &Client) -> Result<Vec<String>> {
    let sql = "
        SELECT format('SQL %s.%s: column %s %s', table_schema, table_name, column_name, data_type) FROM information_schema.columns
        WHERE table_schema = 'waljet' OR (table_schema, table_name) = ('public', 'outbox')
        UNION ALL SELECT format('SQL %s: parameter %s %s %s', p.oid::regproc, place, name, p.proargtypes[place - 1]::regtype)
        FROM pg_proc p, unnest(p.proargnames) WITH ORDINALITY AS names (name, place) WHERE pronamespace = 'waljet'::regnamespace
        UNION ALL SELECT format('SQL %s: takes (%s)', oid::regproc, array_to_string((proargtypes::oid[]::regtype[])[:given - 1], ', '))
        FROM pg_proc, generate_series(pronargs - pronargdefaults, pronargs::integer) given WHERE pronamespace = 'waljet'::regnamespace
        UNION ALL SELECT format('SQL %s: returns %s', oid::regproc, prorettype::regtype) FROM pg_proc WHERE pronamespace = 'waljet'::regnamespace";
    let rows = client.query(sql, &[]).await.context("read the catalogue")?;
    rows.iter().map(|row| Ok(row.try_get(0)?)).collect()
}

/// Reads the relay's streams: a line of JSON for the configuration of each, and one for each of its messages.
pub async fn read_streams(rig: &Rig) -> Result<Vec<Value>> {
    let mut lines = Vec::new();
    for name in STREAMS {
        let Ok(info) = request(rig, &format!("STREAM.INFO.{name}"), &json!({})).await else { continue };
        lines.push(json!({ "created": info["created"], "stream": info["config"] }));
        let stream = broker(rig).await?.get_stream(name).await?;
        let state = &stream.cached_info().state;
        for sequence in state.first_sequence..=state.last_sequence {
            // Keys that were replaced or removed left a gap.
            let Ok(message) = stream.get_raw_message(sequence).await else { continue };
            let mut headers: Vec<(String, String)> = message.headers.iter().flat_map(pairs).collect();
            headers.sort();
            lines.push(json!({ "subject": message.subject.as_str(), "headers": headers, "payload": written(&message.payload) }));
        }
    }
    Ok(lines)
}

/// Returns headers by name and value, in the order of their names.
fn pairs((name, values): (&HeaderName, &Vec<HeaderValue>)) -> Vec<(String, String)> {
    values.iter().map(|value| (name.to_string(), value.to_string())).collect()
}

/// Writes a payload as text if it is UTF-8, otherwise as a list of its bytes.
fn written(payload: &[u8]) -> Value {
    std::str::from_utf8(payload).map_or_else(|_| json!(payload), |text| json!(text))
}

/// Creates a stream as it was recorded, and returns its creation time.
pub(super) async fn create_stream(rig: &Rig, config: &Value) -> Result<String> {
    let name = config["name"].as_str().context("a stream has a name")?;
    let info = request(rig, &format!("STREAM.CREATE.{name}"), config).await?;
    Ok(info["created"].as_str().context("a stream has a time")?.to_owned())
}

/// Stores a message as it was.
pub(super) async fn store_message(jetstream: &JetStream, message: &Value) -> Result<()> {
    let (subject, mut headers) = (message["subject"].as_str().context("a message has a subject")?, HeaderMap::new());
    for header in message["headers"].as_array().into_iter().flatten() {
        let (Some(name), Some(value)) = (header[0].as_str(), header[1].as_str()) else { continue };
        // Replaced keys of buckets are not in the recording, so the expected sequences would be wrong.
        if !name.starts_with("Nats-Expected-") {
            headers.append(name, value);
        }
    }
    let payload = match &message["payload"] {
        Value::String(text) => text.clone().into_bytes(),
        bytes => serde_json::from_value(bytes.clone())?,
    };
    let ack = jetstream.publish_with_headers(subject.to_owned(), headers, payload.into()).await?.await?;
    ensure!(!ack.duplicate, "the stream has {message} already");
    Ok(())
}

/// Asks the JetStream API.
async fn request(rig: &Rig, what: &str, body: &Value) -> Result<Value> {
    let client = async_nats::connect(rig.nats.url()).await?;
    let answer = client.request(format!("$JS.API.{what}"), body.to_string().into()).await?;
    let answer: Value = serde_json::from_slice(&answer.payload)?;
    ensure!(answer["error"].is_null(), "{what}: {}", answer["error"]);
    Ok(answer)
}
