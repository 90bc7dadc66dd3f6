//! Compares the settings of this crate with the file that describes the options of all libraries.

use std::time::Duration;

use serde_json::Value;
use tokio::net::TcpListener;
use waljet_stream::Requests;

use super::Consumer;
use crate::{Database, OnDead};

fn shared(section: &str) -> Value {
    // Cargo runs a test in the folder of its crate.
    let text = std::fs::read_to_string("../../clients/conformance/options.json").unwrap();
    serde_json::from_str::<Value>(&text).unwrap()[section].take()
}

/// Returns a worker with valid settings. Its servers never answer, since it does not begin.
async fn worker() -> Consumer<Database> {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = silent.local_addr().unwrap().to_string();
    let nats = async_nats::ConnectOptions::new().retry_on_initial_connect().connect(&url).await.unwrap();
    let database = Database::new(&format!("postgres://{url}"), tokio_postgres::NoTls).unwrap();
    Consumer::new(Requests::new(nats, "$JS.API"), database).named("billing").worker_for("order.*")
}

/// Sets an option, with a number if it takes one.
fn with(worker: Consumer<Database>, option: &str, number: u64) -> Consumer<Database> {
    let time = Duration::from_millis(number);
    match option {
        "concurrency" => worker.lanes(number as usize),
        "attempts" => worker.attempts(number as u32),
        "timeout" => worker.timeout(time),
        "start" => worker.only_new(),
        "inbox" => worker.inbox(),
        "stream" => worker.stream("SHIPPING"),
        "max_silence" => worker.max_silence(time),
        "retry_for" => worker.retry_for(time),
        "fair" => worker.fair(),
        "transaction" => worker,
        "handler start" => worker.start_at_first(),
        "batch" => worker.with_batches(number as usize),
        "rate" => worker.rate("10/s"),
        "max_running" => worker.max_running(number as usize),
        "per" => worker.per_tenant(),
        "burst" => worker.rate("10/s").burst(number as u32),
        "limit" => worker.limit("mailer"),
        "handler attempts" => worker.handler_attempts(number as u32),
        "handler retry_for" => worker.handler_retry_for(time),
        "backoff" => worker.backoff(time),
        "handler backoff" => worker.handler_backoff(time),
        "on_dead" => worker.on_dead(OnDead::Pass),
        "handler on_dead" => worker.handler_on_dead(OnDead::Pass),
        "group" => worker.group(number as usize),
        other => panic!("the crate does not know the option {other}"),
    }
}

#[tokio::test]
async fn each_option_has_its_range() {
    for option in shared("options").as_array().unwrap() {
        let name = match (option["of"].as_str().unwrap(), option["name"].as_str().unwrap()) {
            ("handler", "attempts") => "handler attempts",
            ("handler", "retry_for") => "handler retry_for",
            ("handler", "start") => "handler start",
            ("handler", "backoff") => "handler backoff",
            ("handler", "on_dead") => "handler on_dead",
            (_, name) => name,
        };
        let set = with(worker().await, name, option["least"].as_u64().unwrap_or_default());
        assert!(set.check().is_ok(), "{name}");

        let Some((least, max)) = option["least"].as_u64().zip(option["most"].as_u64()) else { continue };
        assert!(with(worker().await, name, max).check().is_ok(), "{name}");
        assert!(with(worker().await, name, least - 1).check().is_err(), "{name}");
        // Services write `u32::MAX` for "without a limit", so the crate takes more attempts than the database counts.
        assert_eq!(with(worker().await, name, max + 1).check().is_ok(), name.ends_with("attempts"), "{name}");
    }
}

#[tokio::test]
async fn patterns_names_and_rates_are_accepted_and_refused_as_in_the_other_libraries() {
    type Set = fn(Consumer<Database>, &str) -> Consumer<Database>;
    let sections: [(&str, Set); 4] = [
        ("patterns", |worker, text| worker.worker_for(text)),
        ("names", |worker, text| worker.named(text)),
        ("limits", |worker, text| worker.limit(text)),
        ("rates", |worker, text| worker.rate(text)),
    ];
    for (section, set) in sections {
        for (list, is_accepted) in [("accepted", true), ("refused", false)] {
            for example in shared(section)[list].as_array().unwrap() {
                let text = example.as_str().or(example["text"].as_str()).unwrap();
                assert_eq!(set(worker().await, text).check().is_ok(), is_accepted, "{section}: {text:?}");
            }
        }
    }
}

#[tokio::test]
async fn unusual_names_only_get_a_warning() {
    assert_eq!(worker().await.warning(), None);
    for example in shared("names")["warned"].as_array().unwrap() {
        let worker = worker().await.named(example["text"].as_str().unwrap());
        assert!(worker.check().is_ok() && worker.warning().is_some(), "{example}");
    }
}
