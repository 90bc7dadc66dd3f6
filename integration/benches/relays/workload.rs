//! What is written to the outbox.

use anyhow::Result;
use tokio_postgres::Client;

/// A backlog that waits when the contestant starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backlog {
    pub(crate) name: &'static str,
    pub(crate) events: u32,
    /// Events of one transaction.
    pub(crate) together: u32,
    /// Bytes of a payload, about.
    pub(crate) payload: u32,
    /// Whether another transaction updates the rows of each one, as a poller that still runs beside the relay would.
    pub(crate) is_marked: bool,
}

/// The backlogs that are drained.
pub(crate) const DRAINS: [Backlog; 6] = [
    Backlog { name: "1,000-row transactions", events: 1_000_000, together: 1_000, payload: 200, is_marked: false },
    Backlog { name: "single-row transactions", events: 200_000, together: 1, payload: 200, is_marked: false },
    Backlog { name: "one large transaction", events: 1_000_000, together: 1_000_000, payload: 200, is_marked: false },
    Backlog { name: "2 KB payloads", events: 200_000, together: 1_000, payload: 2_000, is_marked: false },
    Backlog { name: "20 KB payloads", events: 20_000, together: 1_000, payload: 20_000, is_marked: false },
    Backlog { name: "marked by a poller", events: 1_000_000, together: 1_000, payload: 200, is_marked: true },
];

/// Single events that are committed at a steady rate.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Steady {
    pub(crate) name: &'static str,
    /// Events in a second.
    pub(crate) rate: u32,
    /// Connections that commit them.
    pub(crate) producers: u32,
    pub(crate) seconds: u32,
}

/// The steady loads.
pub(crate) const STEADY: [Steady; 2] = [
    Steady { name: "steady 1,000/s", rate: 1_000, producers: 4, seconds: 20 },
    Steady { name: "steady 10,000/s", rate: 10_000, producers: 32, seconds: 20 },
];

impl Backlog {
    /// The same with fewer events.
    pub(crate) fn shrunk(self, by: u32) -> Self {
        let events = self.events / by.max(1);
        let together = self.together.min(events).max(1);
        Self { events: events - events % together, together, ..self }
    }

    /// Commits the events.
    pub(crate) async fn write(&self, client: &Client) -> Result<()> {
        self.write_with(client, "").await
    }

    /// Commits the events, and begins each transaction with a statement of PL/pgSQL, in which `t` is its number.
    pub(crate) async fn write_with(&self, client: &Client, first: &str) -> Result<()> {
        self.write_about(client, first, "(t + n) % 1000").await
    }

    /// Like [`write_with`](Self::write_with), with an expression for the aggregate of row `n` of a transaction.
    pub(crate) async fn write_about(&self, client: &Client, first: &str, aggregate: &str) -> Result<()> {
        let Self { events, together, payload, .. } = *self;
        let transactions = events / together;
        // A repeated character would be compressed to nothing.
        client
            .batch_execute("ALTER TABLE outbox ALTER payload SET STORAGE EXTERNAL; SET synchronous_commit = off")
            .await?;
        let mut mark = "";
        if self.is_marked {
            let column =
                "ALTER TABLE outbox ADD sent_at timestamptz; CREATE INDEX ON outbox (seq) WHERE sent_at IS NULL";
            client.batch_execute(&format!("{column}; SET enable_seqscan = off")).await?;
            mark = "UPDATE outbox SET sent_at = now() WHERE sent_at IS NULL; COMMIT;";
        }
        client
            .batch_execute(&format!(
                "DO $$ BEGIN FOR t IN 1..{transactions} LOOP {first}
                     INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
                     SELECT 'order', ({aggregate})::text, 'paid', jsonb_build_object('filler', repeat('x', {payload}))
                     FROM generate_series(1, {together}) n;
                     COMMIT; {mark}
                 END LOOP; END $$"
            ))
            .await?;
        Ok(())
    }
}
