//! Applies each event of a [waljet](https://docs.rs/waljet) stream to your PostgreSQL database: once, and in order.
//!
//! waljet stores the events of an outbox table in a NATS JetStream stream. A service that writes invoices for these events has to answer some
//! questions. What if it crashes after the commit, but before it has acknowledged the event? What if two processes run? What if event 2 of an order is
//! processed while event 1 has failed? This crate answers them.
//!
//! # Your first consumer
//!
//! You need the URL of the NATS server, the URL of your service's database, and a name for the consumer:
//!
//! ```no_run
//! use tokio_postgres::{NoTls, Transaction};
//! use waljet_consumer::{Database, Event};
//!
//! #[derive(serde::Deserialize)]
//! struct Order {
//!     total: f64,
//! }
//!
//! async fn bill(tx: &Transaction<'_>, event: &Event) -> anyhow::Result<()> {
//!     let order: Order = event.json()?;
//!     let id = event.aggregate_id().unwrap_or_default();
//!     tx.execute("INSERT INTO invoice (order_id, total) VALUES ($1, $2)", &[&&*id, &order.total]).await?;
//!     Ok(())
//! }
//!
//! #[tokio::main]
//! async fn main() -> anyhow::Result<()> {
//!     let database = Database::new("postgres://billing@localhost/shop", NoTls)?;
//!     waljet_consumer::connect("nats://localhost", database)
//!         .await?
//!         .named("billing")
//!         .subject("outbox.order.>")
//!         .run(async |tx, event| bill(tx, event).await)
//!         .await?;
//!     Ok(())
//! }
//! ```
//!
//! Start it. It creates its tables in schema `waljet`, begins with the oldest event of the stream, and waits for new ones. Stop it in any way, even
//! with `kill -9`, and start it again: it continues where it was, and no invoice is written twice.
//!
//! # What you can rely on
//!
//! - **Once.** The effect and the record that the event was processed are committed in the same transaction. So either both exist or none.
//! - **In order.** Events of one aggregate are processed one after the other. Events of different aggregates are processed
//!   [at the same time](Consumer::lanes).
//! - **Nothing is skipped.** If the stream has lost events that were not read, the consumer ends with an error that says which ones.
//! - **One owner.** You can start the service on several machines. One process works, and the others stand by. If its machine disappears, another
//!   one takes over within 15 seconds. A process that was frozen and wakes up cannot commit anything.
//!
//! This holds for what the handler writes with `tx`. It does not hold for an e-mail that the handler sends: see [below](#effects-outside-of-the-database).
//!
//! # When a handler fails
//!
//! The transaction is rolled back, and the event is tried again after 0.1 seconds, then after 0.2 seconds, and so on. Later events of the same
//! aggregate wait. All others continue.
//!
//! After [30 seconds](Consumer::waits_after) the event is stored in table `waljet.consumer_event`, and tried again from there with longer pauses.
//! After [15 attempts](Consumer::attempts), about half an hour, it is a dead letter: it is not tried any more, and later events of its aggregate wait for your
//! decision. Look at the dead letters:
//!
//! ```sql
//! SELECT number, key, event_id, reason FROM waljet.consumer_event WHERE dead;
//! ```
//!
//! When the cause is fixed, try one again, or remove it if its effect is not needed:
//!
//! ```sql
//! UPDATE waljet.consumer_event SET dead = false, attempts = 0, due = now() WHERE number = 17;
//! DELETE FROM waljet.consumer_event WHERE number = 17;
//! ```
//!
//! Return [`Rejected`] for an event that can never be processed: it is a dead letter at once.
//!
//! **A database that is unavailable is no attempt.** Neither is a serialization failure or a deadlock. The consumer tries again until the database is back, however
//! long that takes.
//!
//! # Effects outside of the database
//!
//! No transaction can undo an e-mail or a payment. Use [`Consumer::call`]: it calls the provider while no transaction is open, and then stores the
//! answer. A crash between the two repeats the call, so give the provider the event's [id](Event::id) as idempotency key.
//!
//! If the provider knows no such keys, write another outbox row in the handler, and let the effect be the only thing that its consumer does.
//!
//! # Your own transactions
//!
//! With [`Consumer::events`] you open and commit the transactions: because of another isolation level, a pool of your own, or several events in one program.
//!
//! Do not roll back the effect to a savepoint and commit the rest. The event would count as processed, without its effect.
//!
//! # Events once more
//!
//! `waljet replay` publishes copies of events. A consumer ignores them, so that a replay for one service changes nothing in the others. To process the
//! copies of one run, name it: [`.replay("emujjsxq")`](Consumer::replay).
//!
//! # When the stream has lost events
//!
//! A stream keeps its messages for a limited time. If the consumer stood still for longer, or the stream was deleted or restored from a backup, events
//! may be missing. Then the consumer ends with one of three codes: `consumer-events-expired`, `consumer-stream-recreated`, `consumer-stream-went-back`.
//! Publish the missing events again with `waljet replay`, and then start the consumer with the word from the error:
//!
//! ```no_run
//! # fn example(consumer: waljet_consumer::Consumer) {
//! let consumer = consumer.accept_gap("expired-4711").replay("emujjsxq");
//! # }
//! ```
//!
//! The word stands for this one gap, so it does no harm if it stays in the code.
//!
//! # Operating it
//!
//! - The database has to be PostgreSQL 14 or later. It need not be the one with the outbox.
//! - The role creates schema `waljet` at the first start. If it may not do that, run [`SCHEMA`] with another role.
//! - The stream must have `retention: limits`, as `waljet init` sets it, on nats-server 2.9 or later.
//! - [`Consumer::stop_when`] ends a process so that another one can take over at once.
//! - Logs are written with [`tracing`].

#![forbid(unsafe_code)]

mod broker;
mod consumer;
mod database;
mod delivery;
mod engine;
pub mod error;
mod event;
mod failure;
mod keeper;
mod process;
mod rules;
mod service;
mod session;

pub use consumer::{Consumer, Nats, connect};
pub use database::{Database, SCHEMA};
pub use delivery::{Delivery, Events};
pub use error::Error;
pub use event::Event;
pub use failure::Rejected;
