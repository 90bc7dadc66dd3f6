//! The result of the demo.

use std::io::{ErrorKind, Write};

use anyhow::{Context, Result};
use serde_json::json;
use waljet_testbed::Comparison;

use crate::webhooks::Webhooks;
use crate::workers::Receipts;

/// The comparison of committed with stored events, and the faults that the demo caused.
#[derive(Clone, Debug)]
pub(crate) struct DemoReport {
    /// The comparison.
    pub(crate) comparison: Comparison,
    /// What the workers have done.
    pub(crate) receipts: Receipts,
    /// What the endpoint of webhooks has seen.
    pub(crate) webhooks: Webhooks,
    /// Transactions that the service knows to be committed.
    pub(crate) transactions: u64,
    /// Transactions that were rolled back.
    pub(crate) rolled_back: u64,
    /// Transactions with a savepoint that was rolled back.
    pub(crate) savepoints: u64,
    /// Rows of the largest transaction.
    pub(crate) largest_transaction: u32,
    /// The parts that were killed.
    pub(crate) kills: [&'static str; 3],
    /// How long the clean stop took.
    pub(crate) stop_seconds: f64,
    /// How long the demo took.
    pub(crate) seconds: f64,
}

impl DemoReport {
    /// Writes the result to standard output.
    pub(crate) fn print(&self, as_json: bool) -> Result<()> {
        let text = if as_json { self.json() } else { self.table() };
        match std::io::stdout().write_all(text.as_bytes()) {
            // A closed pipe is not an error: the reader has what it wanted.
            Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error).context("could not write the result"),
            _ => Ok(()),
        }
    }

    fn json(&self) -> String {
        let Comparison { committed, stored, lost, duplicated, reordered, unexpected, .. } = self.comparison;
        let hooks = self.webhooks;
        let Receipts { committed: payments, written, failed_attempts } = self.receipts;
        let value = json!({
            "workers": { "committed": payments, "effects": written, "failed_attempts": failed_attempts },
            "webhooks": { "committed": hooks.committed, "arrived": hooks.arrived, "refused": hooks.refused, "reordered": hooks.reordered },
            "committed": committed, "stored": stored,
            "lost": lost, "doubled": duplicated, "reordered": reordered, "foreign": unexpected,
            "transactions": self.transactions, "rolled_back": self.rolled_back, "savepoints": self.savepoints,
            "largest_transaction": self.largest_transaction, "killed": self.kills,
            "stop_seconds": self.stop_seconds, "seconds": self.seconds,
        });
        format!("{value}\n")
    }

    fn table(&self) -> String {
        let Comparison { committed, stored, lost, duplicated, reordered, unexpected, .. } = self.comparison;
        let conclusion = if self.comparison.is_correct() {
            "Every committed event was stored once and in order."
        } else {
            "EVENTS WERE LOST, DUPLICATED OR REORDERED."
        };
        let Webhooks { committed: sent, arrived, refused, .. } = self.webhooks;
        let Receipts { committed: payments, written, failed_attempts } = self.receipts;
        let killed = self.kills.join(", ");
        format!(
            "\n  committed  {committed:>9}   events in the outbox table, in {} transactions\n  \
             stored     {stored:>9}   messages in the stream\n  \
             lost       {lost:>9}\n  \
             duplicated {duplicated:>9}\n  \
             reordered  {reordered:>9}\n  \
             unexpected {unexpected:>9}   of {} rolled back transactions and {} savepoints\n  \
             receipts   {written:>9}   of {payments} payments, by workers, with {failed_attempts} failed attempts\n  \
             webhooks   {arrived:>9}   of {sent} arrived, in order, at an endpoint that had refused {refused} \
             requests\n\n  killed on the way: {killed}; the store of NATS was deleted\n  stopped cleanly in {:.1} s; largest transaction {} rows; {:.0} \
             s in all\n  {conclusion}\n",
            self.transactions,
            self.rolled_back,
            self.savepoints,
            self.stop_seconds,
            self.largest_transaction,
            self.seconds,
        )
    }
}
