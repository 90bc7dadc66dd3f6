//! Applies each event of a [waljet](https://docs.rs/waljet) stream to your PostgreSQL database: once, and in order.
//!
//! waljet stores the events of an outbox table in a NATS JetStream stream. A service that writes invoices for these
//! events has to answer some questions. What if it crashes after the commit, but before it has acknowledged the event?
//! What if two processes run? What if event 2 of an order is processed while event 1 has failed? This crate answers
//! them.
//!
//! # Your first consumer
//!
//! Choose the feature of your database driver, `sqlx` (0.8) or `tokio-postgres` (0.7). Both are on by default.
//!
//! You need the URL of the NATS server, a pool for your service's database, and a name for the consumer:
//!
//! ```no_run
//! use sqlx::{PgConnection, PgPool};
//!
//! #[derive(serde::Deserialize)]
//! struct Order {
//!     id: i64,
//!     total: f64,
//! }
//!
//! async fn bill(tx: &mut PgConnection, order: Order) -> anyhow::Result<()> {
//!     let insert = sqlx::query("INSERT INTO invoice (order_id, total) VALUES ($1, $2)");
//!     insert.bind(order.id).bind(order.total).execute(tx).await?;
//!     Ok(())
//! }
//!
//! #[tokio::main]
//! async fn main() -> anyhow::Result<()> {
//!     let pool = PgPool::connect("postgres://billing@localhost/shop").await?;
//!     waljet_consumer::connect("nats://localhost", pool).await?
//!         .named("billing").subject("outbox.order.>")
//!         .run(async |tx, event| {
//!             bill(tx, event.json()?).await
//!         }).await?;
//!     Ok(())
//! }
//! ```
//!
//! With tokio-postgres, the pool is `Database::new("postgres://…", NoTls)?`, and `tx` is that driver's transaction.
//!
//! Start it. It creates its tables in schema `waljet`, begins with the oldest event of the stream, and waits for new
//! ones. Stop it in any way, even with `kill -9`, and start it again: it continues where it was, and no invoice is
//! written twice.
//!
//! # What you can rely on
//!
//! - **Once.** The *effect* (what the handler writes) and the *claim* (the record that the event was processed) are
//!   committed in the same transaction. So either both exist or neither does.
//! - **In order.** Events of one *aggregate* (the thing that they are about, such as order 42) are processed one after
//!   the other. Events of different aggregates are processed [at the same time](Consumer::lanes).
//! - **Nothing is skipped.** If the stream has lost events that were not read, the consumer ends with an error that
//!   says which ones.
//! - **One owner.** You can start the service on several machines. One process works, and the others stand by. If its
//!   machine disappears, another one takes over within 15 seconds. A process that was frozen and wakes up cannot commit
//!   anything.
//!
//! This holds for what the handler writes with `tx`. It does not hold for an e-mail that the handler sends: see
//! [below](#effects-outside-the-database).
//!
//! # Many processes
//!
//! If one process is not enough, make your processes *workers*, which get their events from a dispatcher. Run
//! `waljet init --consumer` and `waljet dispatch`, and specify event types instead of subjects:
//!
//! ```no_run
//! # fn example(consumer: waljet_consumer::Consumer<sqlx::PgPool>) {
//! let consumer = consumer.named("billing").worker_for("order.*");
//! # }
//! ```
//!
//! All processes then work at once, with the same handlers and guarantees, and the consumer keeps its position. If it
//! stops at a *gap* (events that are missing from the stream), `waljet consumers accept-gap` lets it continue.
//!
//! A worker can have [several handlers](Consumer::another_handler), each for other types.
//!
//! # Batches
//!
//! With [`Consumer::run_batches`], a worker gets a slice of the events that are ready, for one claim and one commit.
//! Write their effects with one statement, too. The slice is never empty, and the worker does not wait for it to fill.
//! If it has several events of one aggregate, they are consecutive and in order.
//!
//! If a batch fails, its events come again one by one, and only those failures count as attempts.
//!
//! # Groups
//!
//! With [`group`](Consumer::group), the handler of `run` still gets one event per call, but several ready events of one
//! tenant share a claim and a commit. Each call has its own time limit. If one fails, its event is retried alone, and
//! the others are retried in new groups, so a handler that has succeeded can run again.
//!
//! Use it for a handler that only writes to the database, and takes a few milliseconds. Locks are held until the end
//! of the group, and its events share `SET LOCAL`, `now()` and deferred constraints.
//!
//! # When a handler fails
//!
//! The transaction is rolled back, and the event is tried again after 0.1 seconds, then after 0.2 seconds, and so on.
//! Later events of the same aggregate wait. All others continue.
//!
//! The event is stored in the database with its error. After [30 seconds](Consumer::waits_after) it is tried again with
//! longer pauses. After [15 attempts](Consumer::attempts), about half an hour, it is a dead letter: it is not tried any
//! more, and later events of its aggregate wait for your decision. Look at the dead letters. When the cause is fixed,
//! try one again, or discard it if its effect is not needed. A [worker](Consumer::worker_for) tries an event
//! [for 3 days](Consumer::retry_for) instead.
//! [`backoff`](Consumer::backoff) sets other pauses, and [`on_dead`](Consumer::on_dead) lets the later events continue.
//!
//! ```sh
//! waljet dead-letters list --consumer billing --database "$DATABASE_URL"
//! waljet dead-letters retry 17 --consumer billing --database "$DATABASE_URL"
//! waljet dead-letters discard 18 --reason 'a test order' --consumer billing --database "$DATABASE_URL"
//! ```
//!
//! A handler also fails if it panics, [takes too long](Consumer::timeout), or ignores a statement that has failed.
//!
//! A handler cannot commit: `tx` is only borrowed, and the database rejects a `COMMIT` in SQL. After a `COMMIT` or a
//! `ROLLBACK`, the handler has failed, and the database rejects its further writes. Behind a pooler such as PgBouncer
//! the database cannot reject them, so return the error at once.
//!
//! Return [`Rejected`] for an event that can never be processed: it is a dead letter at once. Return [`RetryLater`] to
//! get the event again after a delay of your choice, which does not count as an attempt.
//!
//! **An unavailable database does not count as an attempt.** Neither does a serialization failure or a deadlock. The
//! consumer retries until the database is back, however long that takes.
//!
//! # Effects outside the database
//!
//! No transaction can undo an e-mail or a payment. Use [`Consumer::call`]: it calls the provider while no transaction
//! is open, and then stores the response. A crash between the two repeats the call, so give the provider the event's
//! [original id](Event::original_id) as idempotency key.
//!
//! A [worker](Consumer::worker_for) can keep the limits of a provider, for all processes together: see
//! [`Consumer::rate`] and [`Consumer::max_running`].
//!
//! Providers forget their keys after a time, often a day. Before you retry an older dead letter, check with the
//! provider whether the call was made.
//!
//! If the provider does not support such keys, write another outbox row in the handler, and process it with a separate
//! consumer that does nothing but call the provider.
//!
//! # Your own transactions
//!
//! With [`Consumer::events`] and [`next`](Events::next), you open and commit the transactions, for instance with
//! another isolation level.
//!
//! Do not roll back the effect to a savepoint and commit the rest. The event would count as processed, without its
//! effect.
//!
//! # Processing events again
//!
//! `waljet replay` publishes copies of events. A consumer ignores them, so that a replay for one service changes
//! nothing in the others. To process the copies of one run, name it: [`.replay("emujjsxq")`](Consumer::replay). Each
//! copy of that run has an effect, even if its original had one.
//!
//! If the stream still has the events, `waljet consumers rewind billing --since 10m --yes` makes the consumer process
//! them again. The service can keep running.
//!
//! # When the stream has lost events
//!
//! A stream keeps its messages for a limited time. If the consumer was down for longer, or the stream was deleted or
//! restored from a backup, events may be missing. Then the consumer ends with one of three codes:
//! `consumer-events-expired`, `consumer-stream-recreated`, `consumer-stream-went-back`. Publish the missing events
//! again with `waljet replay`, and then start the consumer with the id from the error:
//!
//! ```no_run
//! # fn example(consumer: waljet_consumer::Consumer<sqlx::PgPool>) {
//! let consumer = consumer.accept_gap("expired-4711").replay("emujjsxq");
//! # }
//! ```
//!
//! The id stands for this one gap, so it does no harm if it stays in the code. The copies are at the end of the stream,
//! so they are processed **after** later events of their aggregates.
//!
//! It is also a gap if messages were removed from the middle of the stream: by a per-subject limit, by a purge of a
//! subject, or one by one. The stream does not tell their subjects, so the consumer ends even if it did not need them.
//!
//! The consumer keeps a position, not the ids of old events. `waljet run --catch-up` fills a recreated or restored
//! stream with events that the consumer may have processed before. After you accept the gap, these have their effects
//! **again**. If that must never happen, give a worker an [inbox](Consumer::inbox), let the handler call
//! `waljet.first_time` (from `waljet init --consumer`), or use a unique index on the event's original id.
//!
//! # Operating it
//!
//! - `waljet consumers --database URL` shows the lag, the owner and the waiting events. `waljet consumers remove
//!   billing` removes the consumer.
//! - `waljet test-consumer` kills and stops your service, and checks its effects.
//! - The database has to be PostgreSQL 14 or later. It need not be the one with the outbox.
//! - At each start, the role creates or upgrades its tables in schema `waljet`. If it may not do that, the consumer
//!   stops with an error: first run `waljet init --consumer` or [`SCHEMA`] as the schema's owner.
//! - The stream must have `retention: limits`, as `waljet init` sets it, on nats-server 2.9 or later.
//! - [`Consumer::stop_when`] ends a process so that another one can take over at once.
//! - Logs are written with [`tracing`]. They include the errors of your handler, which may quote values of an event.

#![forbid(unsafe_code)]

#[cfg(not(any(feature = "sqlx", feature = "tokio-postgres")))]
compile_error!("waljet-consumer needs the feature of a database driver: `sqlx` or `tokio-postgres`");

// `library` has the settings, the handlers, and the two database drivers. The crate `waljet-engine` reads the stream,
// decides which event may start, and keeps the position in the database. It runs in one of two places:
//
//     with `subject`:      stream ──► [ engine ──► library ──► handler ]
//     with `worker_for`:   stream ──► [ engine ──► waljet dispatch ] ── protocol ──► [ library ──► handler ]
pub mod error;
mod library;

pub use error::Error;
pub use library::consumer::{Consumer, connect};
pub use library::delivery::Delivery;
#[cfg(feature = "tokio-postgres")]
pub use library::driver::tokio_postgres::pool::Database;
pub use library::events::Events;
pub use library::failure::{Rejected, RetryLater};
pub use library::nats::Nats;
pub use waljet_engine::database::SCHEMA;
pub use waljet_engine::rules::OnDead;
pub use waljet_engine::sql::{Pool, Transaction};
pub use waljet_stream::Event;
