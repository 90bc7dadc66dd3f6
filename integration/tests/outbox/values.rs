//! Random values of every built-in type: a consumer gets the text that PostgreSQL itself has for them.
//!
//! The types come from the catalogue, so that a new version's new type fails the test until there are values for it.

use std::collections::HashMap;
use std::fmt::Write as _;

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use tokio_postgres::Client;
use waljet_integration::{newest, oldest, seed};
use waljet_testbed::{Rig, connect};

use super::{events, header};

/// Values of each type, and arrays of it.
const VALUES: usize = 8;

/// All column types, except those whose values only the server creates.
const TYPES: &str = "SELECT typname::text, typarray <> 0, typcategory = 'A' FROM pg_type
    WHERE typnamespace = 'pg_catalog'::regnamespace AND typtype IN ('b', 'r', 'm') AND typcategory <> 'A' AND typisdefined
    AND typname NOT IN ('gtsvector', 'pg_node_tree', 'pg_ndistinct', 'pg_dependencies', 'pg_mcv_list',
                        'pg_brin_bloom_summary', 'pg_brin_minmax_multi_summary')
    ORDER BY typname";

/// The settings with which the relay reads values as text.
const PINNED: &str = "SET DateStyle = 'ISO'; SET IntervalStyle = 'postgres'; SET TimeZone = 'GMT'; SET extra_float_digits = 3; SET bytea_output = 'hex'";

/// Returns a value of a type as text that PostgreSQL reads.
fn value(random: &mut Rng, name: &str) -> Option<String> {
    let r = random;
    let oid = |r: &mut Rng| r.u32(1_000_000..).to_string();
    let range = |r: &mut Rng, of: &str| -> Option<String> {
        let (mut a, mut b) = (number_or_time(r, of), number_or_time(r, of));
        if a > b {
            std::mem::swap(&mut a, &mut b);
        }
        let part = |r: &mut Rng, value: &str| if r.u8(..) < 40 { String::new() } else { format!("\"{value}\"") };
        Some(format!("[{},{})", part(r, &a), part(r, &b)))
    };
    Some(match name {
        "bool" => r.bool().to_string(),
        "int2" => r.i16(..).to_string(),
        "int4" => r.i32(..).to_string(),
        "int8" => r.i64(..).to_string(),
        "float4" => special(r).unwrap_or_else(|| f32::from_bits(r.u32(..) & 0xbfff_ffff).to_string()),
        "float8" => special(r).unwrap_or_else(|| f64::from_bits(r.u64(..) & 0xbfff_ffff_ffff_ffff).to_string()),
        "numeric" => special(r).unwrap_or_else(|| format!("{}{}.{}", sign(r), digits(r, 200), digits(r, 200))),
        "money" => format!("{}{}.{:02}", sign(r), r.u32(..), r.u8(..100)),
        "text" | "varchar" | "bpchar" => words(r, 60),
        "name" => words(r, 10),
        "char" => char::from(r.u8(33..127)).to_string(),
        "bytea" => (0..r.usize(..50)).fold("\\x".to_owned(), |text, _| format!("{text}{:02x}", r.u8(..))),
        "date" => infinite(r).unwrap_or_else(|| date(r)),
        "time" => time(r),
        "timetz" => format!("{}{:+03}", time(r), r.i8(-15..=15)),
        "timestamp" => infinite(r).unwrap_or_else(|| moment(r)),
        "timestamptz" => infinite(r).unwrap_or_else(|| format!("{}{:+03}", moment(r), r.i8(-15..=15))),
        "interval" => format!("{} mons {} days {} us", r.i16(..), r.i32(..) / 100, r.i64(..) / 1000),
        "uuid" => format!("{:032x}", r.u128(..)),
        "json" | "jsonb" => json(r, 3),
        "jsonpath" => format!("$.{}[*] ? (@ > {})", letters(r), r.u8(..)),
        "xml" => format!("<{0}>{1}</{0}>", letters(r), r.u32(..)),
        "inet" => format!("{}.{}.{}.{}/{}", r.u8(..), r.u8(..), r.u8(..), r.u8(..), r.u8(..=32)),
        "cidr" => format!("{:x}:{:x}::/{}", r.u16(1..), r.u16(1..), r.u8(32..=128)),
        "macaddr" => format!("{:012x}", r.u64(..) >> 16),
        "macaddr8" => format!("{:016x}", r.u64(..)),
        "bit" | "varbit" => (0..r.usize(1..40)).map(|_| if r.bool() { '1' } else { '0' }).collect(),
        "point" => point(r),
        "lseg" | "box" => format!("{},{}", point(r), point(r)),
        "line" => format!("{{{},{},1.5}}", r.u32(1..), r.i32(..)),
        "path" | "polygon" => format!("({},{},{})", point(r), point(r), point(r)),
        "circle" => format!("<{},{}>", point(r), r.u16(..)),
        "tsvector" => format!("'{}':{} {}", letters(r), r.u8(1..), letters(r)),
        "tsquery" => format!("{} & !{}", letters(r), letters(r)),
        "oid" | "xid" | "cid" => oid(r),
        "xid8" | "oid8" => r.u64(..).to_string(),
        "tid" => format!("({},{})", r.u32(..), r.u16(..)),
        "pg_lsn" => format!("{:X}/{:X}", r.u32(..), r.u32(..)),
        "pg_snapshot" | "txid_snapshot" => format!("{0}:{1}:{0}", r.u32(1..1000), r.u32(1000..)),
        "int2vector" => format!("{} {}", r.i16(..), r.i16(..)),
        "oidvector" => format!("{} {}", oid(r), oid(r)),
        "refcursor" => words(r, 10),
        "aclitem" => format!("{}=r/postgres", ["", "postgres"][r.usize(..2)]),
        // One that does not exist is shown by its number, whatever the search path.
        name if name.starts_with("reg") => oid(r),
        "int4range" | "int8range" | "numrange" | "daterange" | "tsrange" | "tstzrange" => range(r, name)?,
        name => format!("{{{}}}", range(r, &format!("{}range", name.strip_suffix("multirange")?))?),
    })
}

/// Bounds that are in order where their texts are.
fn number_or_time(r: &mut Rng, range: &str) -> String {
    match range {
        "int4range" | "int8range" | "numrange" => r.u32(1_000_000_000..2_000_000_000).to_string(),
        "daterange" => format!("{}-01-31", r.u32(1000..9999)),
        _ => format!("{}-01-31 {}", r.u32(1000..9999), time(r)),
    }
}

fn special(r: &mut Rng) -> Option<String> {
    (r.u8(..) < 60).then(|| ["NaN", "Infinity", "-Infinity", "0", "-0"][r.usize(..5)].to_owned())
}

fn infinite(r: &mut Rng) -> Option<String> {
    (r.u8(..) < 50).then(|| ["infinity", "-infinity"][r.usize(..2)].to_owned())
}

fn sign(r: &mut Rng) -> &'static str {
    ["", "-"][r.usize(..2)]
}

fn digits(r: &mut Rng, most: usize) -> String {
    (0..r.usize(1..most)).map(|_| r.digit(10)).collect()
}

fn letters(r: &mut Rng) -> String {
    (0..r.usize(1..8)).map(|_| r.lowercase()).collect()
}

/// Any characters but NUL, quotes, braces and backslashes among them.
fn words(r: &mut Rng, most: usize) -> String {
    let mut any = || match r.u8(..) {
        ..100 => char::from(r.u8(1..127)),
        100..130 => ['"', '\\', '\'', '{', '}', ',', '\n', '\t'][r.usize(..8)],
        _ => r.char('\u{80}'..),
    };
    (0..most / 4).map(|_| any()).collect()
}

fn date(r: &mut Rng) -> String {
    let before = if r.u8(..) < 40 { " BC" } else { "" };
    format!("{:04}-{:02}-{:02}{before}", r.u32(1..9999), r.u8(1..=12), r.u8(1..=28))
}

fn time(r: &mut Rng) -> String {
    format!("{:02}:{:02}:{:02}.{:06}", r.u8(..24), r.u8(..60), r.u8(..60), r.u32(..1_000_000))
}

fn moment(r: &mut Rng) -> String {
    format!("{:04}-{:02}-{:02} {}", r.u32(1..9999), r.u8(1..=12), r.u8(1..=28), time(r))
}

fn point(r: &mut Rng) -> String {
    format!("({},{})", f64::from(r.i32(..)) / 7.0, r.i16(..))
}

/// JSON as people write it: with odd blanks, duplicated members and numbers that no float can hold.
fn json(r: &mut Rng, depth: u32) -> String {
    let blank = |r: &mut Rng| ["", " ", "  ", "\n"][r.usize(..4)];
    match r.u8(..if depth == 0 { 5 } else { 7 }) {
        0 => "null".to_owned(),
        1 => r.bool().to_string(),
        2 => format!("{}1{}.{}", sign(r), digits(r, 40), digits(r, 40)),
        3 => format!("{}e{}", r.u8(1..9), r.i16(-90..90)),
        4 => format!("\"{}\\u00e9\\n\\\"\"", letters(r)),
        5 => format!("[{}{},{}{}]", blank(r), json(r, depth - 1), json(r, depth - 1), blank(r)),
        _ => format!("{{\"a\"{}:{},{}\"a\": {}}}", blank(r), json(r, depth - 1), blank(r), json(r, depth - 1)),
    }
}

/// Returns an array of values, some of them NULL, as text.
fn array(random: &mut Rng, name: &str) -> Option<String> {
    let mut text = "{".to_owned();
    for at in 0..random.usize(..4) {
        let element = value(random, name)?;
        let quoted = element.replace('\\', "\\\\").replace('"', "\\\"");
        // Arrays of boxes have another separator than all other arrays.
        let separator = if at == 0 {
            ""
        } else if name == "box" {
            ";"
        } else {
            ","
        };
        let element = if random.u8(..) < 40 { "NULL".to_owned() } else { format!("\"{quoted}\"") };
        write!(text, "{separator}{element}").ok()?;
    }
    Some(text + "}")
}

/// Writes a value, and returns the id of its event and what it is as text. `None` if the value is invalid.
async fn write(client: &Client, column: &str, value: &str) -> Result<Option<(String, String)>> {
    let sql = format!(
        "INSERT INTO outbox (aggregatetype, aggregateid, type, payload) VALUES ('value', '1', 'seen', E'{}'::{column})
         RETURNING id::text, format('%s', payload)",
        value.replace('\\', "\\\\").replace('\'', "''")
    );
    match client.query_one(&sql, &[]).await {
        Ok(row) => Ok(Some((row.get(0), row.get(1)))),
        // Reversed bounds of a range, or an encoding that the type refuses: this test is not about those.
        Err(error) if error.code().is_some_and(|code| code.code().starts_with("22")) => Ok(None),
        Err(error) => Err(error).with_context(|| format!("write {value:?} as {column}")),
    }
}

async fn every_type(mut rig: Rig) -> Result<()> {
    let seed = seed()?;
    println!("repeat with WALJET_SEED={seed}");
    let mut random = Rng::with_seed(seed);
    let client = connect(&rig.postgres.url()).await?;
    client
        .batch_execute(&format!(
            "{PINNED}; CREATE TABLE outbox (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, aggregatetype text, aggregateid text,
                 type text, payload text)"
        ))
        .await?;
    rig.set("outbox.preset", "debezium")?;
    rig.up().await?;
    let mut written: HashMap<String, (String, String)> = HashMap::new();
    let mut types = 0;
    for row in client.query(TYPES, &[]).await? {
        let (name, has_array): (String, bool) = (row.get(0), row.get(1));
        let quoted = format!("pg_catalog.\"{name}\"");
        if name == "xml" && client.batch_execute("SELECT '<a/>'::xml").await.is_err() {
            continue;
        }
        types += 1;
        for (column, is_array) in [(quoted.clone(), false), (format!("{quoted}[]"), true)] {
            if is_array && !has_array {
                continue;
            }
            // The type changes while the relay streams.
            client.batch_execute(&format!("ALTER TABLE outbox DROP payload, ADD payload {column}")).await?;
            let mut taken = 0;
            for _ in 0..VALUES {
                let value = if is_array { array(&mut random, &name) } else { value(&mut random, &name) };
                let value = value.with_context(|| format!("there are no values for type {name}"))?;
                if let Some((id, text)) = write(&client, &column, &value).await? {
                    written.insert(id, (column.clone(), text));
                    taken += 1;
                }
            }
            ensure!(taken > 0, "PostgreSQL takes none of the values of type {column}");
        }
    }
    ensure!(types > 60, "only {types} types were found");
    for message in events(&rig, written.len()).await? {
        let id = header(&message, "Nats-Msg-Id").context("no id")?;
        let (column, text) =
            written.remove(id).with_context(|| format!("event {id} was not written, or is there twice"))?;
        if column == "pg_catalog.\"bytea\"" {
            let bytes = message.payload.iter().fold("\\x".to_owned(), |text, byte| format!("{text}{byte:02x}"));
            assert_eq!(bytes, text);
        } else {
            assert_eq!(String::from_utf8_lossy(&message.payload), text, "{column}");
        }
    }
    ensure!(written.is_empty(), "{} values are missing", written.len());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn random_values_of_every_type_are_the_text_that_postgresql_has_for_them_on_the_newest_servers() -> Result<()> {
    every_type(newest().await?).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn random_values_of_every_type_are_the_text_that_postgresql_has_for_them_on_the_oldest_servers() -> Result<()>
    {
        every_type(oldest().await?).await
    }
}
