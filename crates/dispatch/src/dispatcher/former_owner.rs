//! Keeps long jobs (tasks that may outlive their dispatcher) alive after this process has released its consumer. It
//! forwards the heartbeats and results of those jobs to the consumer's next owner, through the database.
//!
//! Timeouts are counted in *ticks*. A tick is an *echo*, a message to this process itself that has come back through
//! NATS. So no job times out while NATS is down.

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use waljet_engine::db_writer::{DbJob, DbReply, DbWriter};
use waljet_engine::{ready, ticks};
use waljet_fault::Fault;

use super::remote::TICK_INTERVAL;
use super::rules::RunningJobs;
use super::transport::{InboundMessage, WorkerTransport};

/// Writes the state of the jobs to the database each second, and at once when one ends, until all have ended.
pub(super) async fn report_jobs(
    mut jobs: RunningJobs,
    mut transport: WorkerTransport,
    db_writer: DbWriter,
) -> Result<(), Fault> {
    if !jobs.is_empty() {
        tracing::info!(jobs = jobs.len(), "released the consumer; its long jobs keep running");
    }
    transport.disown_tasks();
    let mut ticks = ticks(TICK_INTERVAL);
    let mut last_tick = Instant::now();
    let mut is_report_due = false;
    let mut pending_write: Option<BoxFuture<'static, Result<DbReply, Fault>>> = None;
    while !jobs.is_empty() || pending_write.is_some() {
        // One write at a time: after each tick, or as soon as a job has ended.
        if pending_write.is_none() && (std::mem::take(&mut is_report_due) || jobs.has_outcome()) {
            pending_write = Some(Box::pin(
                db_writer.clone().perform(DbJob::ReportJobs(transport.issuer.owned, jobs.take_reports())),
            ));
        }
        tokio::select! {
            inbound = transport.next() => match inbound {
                Some(InboundMessage::Request { address, request, .. }) => {
                    // Reply, or the worker would warn that there is no dispatcher.
                    if jobs.handle_request(&address, &request) {
                        transport.reply(&address, false, None);
                    }
                }
                // After a NATS outage, all buffered echoes arrive together. They count as one tick.
                Some(InboundMessage::Echo) if last_tick.elapsed() >= TICK_INTERVAL / 2 => {
                    // A late echo means that NATS was down, so the workers could not send heartbeats.
                    if std::mem::replace(&mut last_tick, Instant::now()).elapsed() > TICK_INTERVAL * 3 / 2 {
                        jobs.reset_silence_timers();
                    }
                    jobs.tick();
                }
                Some(_) => {}
                None => break,
            },
            _ = ticks.tick() => {
                transport.echo();
                is_report_due = true;
            }
            written = ready(pending_write.as_mut()) => {
                written?;
                pending_write = None;
            }
        }
    }
    Ok(())
}
