//! The engine's executor for remote workers: the I/O layer that connects the dispatch rules with NATS, the clock and
//! the database, while this process is the consumer's *owner* (the one process that dispatches its events).
//!
//! The engine's loop calls the `Executor` methods: `wait` for requests and timers, `start` to send tasks, `job` for the
//! next database operation, and `answered` with its result. `lanes` has the events in memory, one queue per aggregate.
//!
//! The *handover* is the state that is saved in the database for the next owner. A *watched* task may crash its worker,
//! so it is listed in the handover before it is sent. A *ticket* is the fencing token of a task. A worker's response is
//! never trusted: a *commit check* asks the database which events of the ended tasks are done.
//!
//! Timeouts are counted in *ticks*. Each second this process sends itself an *echo* through NATS, and only an echo that
//! comes back is a tick. So no worker times out while NATS is down.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, sleep_until};
use waljet_engine::database::{CommitTime, Declaration, HandlerReport, OwnerReport, OwnerStatus, WaitReason};
use waljet_engine::db_writer::{DbJob, DbReply};
use waljet_engine::error::SETTINGS;
use waljet_engine::executor::{Executor, OwnershipEnd};
use waljet_engine::ownership::Ownership;
use waljet_engine::rules::{Arrived, FailureKind, KeyedScheduler, Position, Read};
use waljet_engine::service::ConsumerService;
use waljet_engine::ticks;
use waljet_fault::hint::command;
use waljet_fault::{Repeats, hint};
use waljet_stream::{Broker, Event};

use super::earlier_events::EarlierEvents;
use super::lookahead_scan::LookaheadScan;
use super::results::ResultLog;
use super::rules::{Assignment, CAUSES_OF_SILENCE, Dispatch, RunningJobs, Stop, TaskResponse, Tick, WorkerResponse};
use super::transport::{InboundMessage, RequestNames, WorkerTransport};
use super::{DeclaredConsumer, Role};

/// The interval between two ticks of the logical clock. Each tick is an echo that has come back through NATS.
pub(super) const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of messages processed in one go, so that their responses share one commit check.
const MAX_MESSAGES_PER_POLL: usize = 256;
/// A new series (generation) of tickets begins when this many rows of `waljet.consumer_done` are kept to guard against
/// old tickets. That bounds their cost: each row can keep an 8 kB index page in use, until two series have ended.
const ROWS_PER_SERIES: usize = 32;
/// After this many lost echoes, the owner reports that it cannot reach NATS.
const MAX_LOST_ECHOES: u32 = 10;

/// Executes a consumer's events on its workers, which can run in any process.
pub(super) struct RemoteWorkers {
    rules: Dispatch<Event>,
    transport: WorkerTransport,
    ownership: Arc<Ownership>,
    broker: Broker,
    lookahead_scan: LookaheadScan,
    /// The reader for backfills.
    earlier: Box<EarlierEvents>,
    role: watch::Sender<Role>,
    results: ResultLog,
    /// Limits how often invalid requests are logged.
    refusals: Repeats,
    ticks: Interval,
    last_tick: Instant,
    /// The echoes sent since the last tick. A count is used because a timer would also run while this process is
    /// frozen.
    unanswered_echoes: u32,
    /// The declaration as it was last read, and its age in ticks.
    declaration: Option<Declaration>,
    declaration_age: Tick,
    /// Signals that the declaration may have changed since it was read.
    changes: watch::Receiver<()>,
    /// Signals that the declaration has certainly changed, for example through an operator's command.
    consumer: watch::Receiver<DeclaredConsumer>,
    /// Whether `consumer` has changed, so that the declaration has to be read at once.
    is_outdated: bool,
    /// What was last published, to detect a change.
    last_report: Option<ComparedStatus>,
    /// The status that still has to be written to the database.
    unwritten_status: Option<OwnerStatus>,
    /// The id and the last sequence of the gap at which the previous owner has stopped. It stays in the report until
    /// this owner has read past it, so that an operator can accept it at any moment.
    gap_ahead: Option<(String, u64)>,
    /// Set at each tick: it is time to terminate the transactions of abandoned tasks.
    is_sweep_due: bool,
    /// The watched tasks that wait for the next handover write, and those that wait for the write in progress.
    awaiting_handover: Vec<Assignment<Event>>,
    being_written: Vec<Assignment<Event>>,
    /// Whether the last database job was a handover write.
    was_last_job_handover: bool,
    /// The index of the kind of job that `other_job` tries first. The kinds take turns.
    next_job_kind: usize,
    stop_reason: watch::Receiver<Stop>,
}

/// The parts of the status whose change causes a database write.
#[derive(PartialEq)]
struct ComparedStatus {
    workers: usize,
    unserved_types: Vec<String>,
    report: OwnerReport,
}

impl RemoteWorkers {
    pub(super) fn new(
        transport: WorkerTransport,
        rules: Dispatch<Event>,
        ownership: Arc<Ownership>,
        (service, created, previous_gap): (&ConsumerService, i64, Option<String>),
        (consumer, changes, stop_reason): (
            watch::Receiver<DeclaredConsumer>,
            watch::Receiver<()>,
            watch::Receiver<Stop>,
        ),
        role: watch::Sender<Role>,
        results: ResultLog,
    ) -> Self {
        let broker = service.broker.clone();
        let mut earlier = Box::new(EarlierEvents::new(service, created));
        earlier.follow(rules.subscription(), Vec::new());
        let lookahead_scan = LookaheadScan::new(broker.clone(), created);
        // Backdated, so that the first echo counts as a tick.
        let last_tick = ownership.since - TICK_INTERVAL;
        Self {
            rules,
            transport,
            ownership,
            broker,
            lookahead_scan,
            earlier,
            role,
            results,
            refusals: Repeats::default(),
            ticks: ticks(TICK_INTERVAL),
            last_tick,
            unanswered_echoes: 0,
            declaration: None,
            declaration_age: 0,
            changes,
            consumer,
            is_outdated: false,
            last_report: None,
            unwritten_status: None,
            gap_ahead: previous_gap.and_then(|id| service.end_of_open_gap(&id, created).map(|end| (id, end))),
            is_sweep_due: false,
            awaiting_handover: Vec::new(),
            being_written: Vec::new(),
            was_last_job_handover: false,
            next_job_kind: 0,
            stop_reason,
        }
    }

    /// Ends the ownership after draining. Returns the last handover, and what is needed to keep reporting on long jobs.
    pub(super) fn release(self) -> (DbJob, (RunningJobs, WorkerTransport)) {
        let (handover, jobs) = self.rules.release(self.ownership.since.elapsed());
        (DbJob::HandOver(self.transport.issuer.owned, handover), (jobs, self.transport))
    }

    fn handle_message(&mut self, lanes: &mut KeyedScheduler<Event>, inbound: InboundMessage) {
        let now = self.ownership.since.elapsed();
        match inbound {
            InboundMessage::Request {
                address,
                names: RequestNames { worker, tasks },
                mut request,
                has_former_subject,
            } => {
                if has_former_subject {
                    // The worker may belong to a copy of the database. So it gets no tasks, but its running calls
                    // count.
                    request.concurrency = 0;
                }
                // A worker that mentions a task has received it, so a message of that size gets through.
                for task in request.working.iter().filter_map(|task| task.number) {
                    self.transport.size_limit.confirmed(task);
                }
                for WorkerResponse { task, response, .. } in &request.responses {
                    self.transport.size_limit.confirmed(*task);
                    self.results.log_response(*task, response);
                    if let TaskResponse::Failed(_, reason) = response {
                        tracing::debug!(worker, reason, "a task has failed");
                    }
                }
                // A worker that gets no reply declares its consumer again, so reply once per tick even without tasks.
                let needs_reply = self.rules.is_first_in_tick(&address);
                let declare =
                    needs_reply && (has_former_subject || !self.rules.has_declared(&request.options.handlers));
                // Tell the worker which of its tasks can no longer commit. Skip that if the worker may belong to
                // another database, or if this process may have a successor: the tickets of those owners are valid.
                if needs_reply && !has_former_subject && self.ownership.is_lease_valid() {
                    let revoked = request.working.iter().zip(tasks).filter(|(task, _)| self.rules.is_revoked(task));
                    self.transport.revoke(&address, revoked.map(|(_, id)| id).collect());
                }
                // When a worker starts or stops, publish the status at once. Commands read it to refuse the removal of
                // a type or a consumer that still has workers.
                if self.rules.handle_request(lanes, &address, request, now) {
                    self.publish_status(lanes);
                }
                if needs_reply {
                    self.transport.reply(&address, declare, None);
                }
            }
            InboundMessage::Refused(address, error) => {
                if self.refusals.should_log(SETTINGS, Instant::now().into_std()) {
                    tracing::warn!(error, "rejected an invalid request from a worker");
                }
                self.transport.reply(&address, false, Some(error));
            }
            InboundMessage::Undelivered(task) => {
                self.transport.size_limit.undelivered(task);
                self.rules.undelivered(task);
            }
            // After a NATS outage, all buffered echoes arrive together. They count as one tick.
            InboundMessage::Echo if self.last_tick.elapsed() < TICK_INTERVAL / 2 => {}
            InboundMessage::Echo => self.tick(lanes),
        }
    }

    /// Sends the echo for the next tick. If echoes stop coming back, reports that, since no tick would update the
    /// status.
    fn send_echo(&mut self, lanes: &KeyedScheduler<Event>) {
        self.transport.echo();
        self.unanswered_echoes += 1;
        if self.unanswered_echoes > MAX_LOST_ECHOES {
            self.publish_status(lanes);
        }
    }

    /// Handles an echo: advances the logical clock of the rules, logs what has timed out, and publishes the status.
    fn tick(&mut self, lanes: &mut KeyedScheduler<Event>) {
        self.unanswered_echoes = 0;
        // A late echo means that NATS was down, so the workers could not send heartbeats.
        if std::mem::replace(&mut self.last_tick, Instant::now()).elapsed() > TICK_INTERVAL * 3 / 2 {
            self.rules.note_nats_recovered();
        }
        let workers = self.rules.tick(lanes, self.ownership.since.elapsed());
        if workers > 0 {
            tracing::warn!(
                workers,
                hint = CAUSES_OF_SILENCE,
                "workers have stopped sending heartbeats; their events are reassigned to other workers"
            );
        }
        if let Some(bytes) = self.transport.size_limit.tick() {
            let hint = "unless a worker has crashed, a NATS server between the dispatcher and the workers has a lower \
                max_payload; raise it there";
            tracing::warn!(
                bytes,
                hint,
                "a message with tasks has not arrived at its worker; sending smaller messages from now on"
            );
        }
        self.declaration_age += 1;
        self.is_sweep_due = true;
        self.publish_status(lanes);
    }

    /// Sends the status to the supervisor, and schedules a database write if it has changed.
    fn publish_status(&mut self, lanes: &KeyedScheduler<Event>) {
        let mut status = OwnerStatus { attempts: lanes.attempts(), ..self.rules.status() };
        status.report.is_search_stalled = self.earlier.is_stalled();
        status.report.obstacle = self.block_reason();
        let report = Some(ComparedStatus {
            workers: status.workers,
            unserved_types: status.unserved_types.clone(),
            report: status.report.clone(),
        });
        // Add the end of each pause only after taking the copy to compare. Its conversion to a date differs a little
        // on each call, and would look like a change.
        for handler in &mut status.report.handlers {
            handler.paused_until = handler.pause_end.map(|end| self.ownership.date_of(end).0);
        }
        let has_passed_gap = self.gap_ahead.take_if(|(_, end)| lanes.last_read() >= *end).is_some();
        if self.last_report != report || has_passed_gap {
            log_breaker_changes(self.last_report.as_ref().map(|before| &before.report), &status.report);
            self.last_report = report;
            self.unwritten_status = Some(status.clone());
        }
        if self.ownership.is_lease_valid() {
            self.role.send_replace(self.block_reason().map_or(Role::Owner(status), Role::Blocked));
        }
    }

    /// Sends tasks to their workers, and fails those that are too large for a NATS message.
    fn send_tasks(&mut self, assignments: &[Assignment<Event>]) {
        self.results.sent(assignments);
        for (task, size) in self.transport.send(assignments) {
            let limit = self.transport.max_payload();
            let reason = format!(
                "the message for the worker would have {size} bytes, but the NATS server's max_payload is {limit}"
            );
            self.rules.end(task, TaskResponse::Failed(FailureKind::Rejected, reason));
        }
    }

    /// Ends the selected tasks among those that wait for a handover write, as if their workers had returned them.
    fn withdraw_unsent(&mut self, is_selected: impl Fn(&Assignment<Event>) -> bool) {
        for waiting in [&mut self.being_written, &mut self.awaiting_handover] {
            for assignment in waiting.extract_if(.., |assignment| is_selected(assignment)) {
                self.rules.end(assignment.task, TaskResponse::Returned);
            }
        }
    }

    fn handover_job(&mut self) -> Option<DbJob> {
        let handover = self.rules.take_handover(self.ownership.since.elapsed())?;
        self.being_written.append(&mut self.awaiting_handover);
        self.was_last_job_handover = true;
        Some(DbJob::HandOver(self.transport.issuer.owned, handover))
    }

    /// Returns the next database job other than a handover write.
    fn other_job(&mut self, lanes: &KeyedScheduler<Event>) -> Option<DbJob> {
        // Sync before the commit check, so that a job is revoked before its failure is stored. Otherwise the next owner
        // would count the failure again.
        if let Some(changes) = self.rules.begin_job_sync() {
            return Some(DbJob::SyncJobs(self.transport.issuer.owned, changes));
        }
        // Round-robin: with a slow database, the jobs that are due at each tick would otherwise starve the later kinds.
        let kinds = [Self::report_job, Self::sweep_job, Self::series_job, Self::declaration_job, Self::check_job];
        let first = std::mem::take(&mut self.next_job_kind);
        for offset in 0..kinds.len() {
            let index = (first + offset) % kinds.len();
            if let Some(job) = kinds[index](self, lanes) {
                self.next_job_kind = index + 1;
                return Some(job);
            }
        }
        None
    }

    fn report_job(&mut self, _: &KeyedScheduler<Event>) -> Option<DbJob> {
        self.unwritten_status.take().map(|status| DbJob::Report {
            owned: self.transport.issuer.owned,
            status,
            gap: self.gap_ahead.as_ref().map(|(id, _)| id.clone()),
        })
    }

    /// Returns the job that terminates the transactions of tasks that are no longer open, if that is due.
    fn sweep_job(&mut self, lanes: &KeyedScheduler<Event>) -> Option<DbJob> {
        if !std::mem::take(&mut self.is_sweep_due) {
            return None;
        }
        let open = self.rules.open_tasks(lanes)?;
        Some(DbJob::EndOthers { issuer: self.transport.issuer, open, last: self.rules.last_task() })
    }

    /// Returns the job that begins a new series of tickets, if enough rows are kept.
    fn series_job(&mut self, _: &KeyedScheduler<Event>) -> Option<DbJob> {
        self.rules.series_to_end(ROWS_PER_SERIES).map(|former| DbJob::NextSeries(self.transport.issuer, former))
    }

    /// Returns the job that stores a change for the backfills, or else rereads the declaration if that is due.
    fn declaration_job(&mut self, lanes: &KeyedScheduler<Event>) -> Option<DbJob> {
        let issuer = self.transport.issuer;
        if let Some(change) = self.earlier.next_change(self.rules.next_coverage_change(lanes)) {
            return Some(DbJob::ChangeCoverage(issuer.owned, change));
        }
        let may_have_changed = self.changes.has_changed().unwrap_or(true);
        // If the declaration is known to have changed, pass the highest age, so that it is read at once.
        let is_outdated = std::mem::take(&mut self.is_outdated);
        let age = if is_outdated { Tick::MAX } else { self.declaration_age };
        if self.rules.needs_declaration(lanes, age, may_have_changed || is_outdated) {
            self.changes.mark_unchanged();
            self.declaration_age = 0;
            return Some(DbJob::Declaration(issuer.owned));
        }
        None
    }

    /// Returns the job that asks the database which events of the ended tasks were committed.
    fn check_job(&mut self, lanes: &KeyedScheduler<Event>) -> Option<DbJob> {
        self.rules.begin_check(lanes).map(|events| DbJob::Check(self.transport.issuer.owned, events))
    }

    /// Returns why events do not get from the stream to the workers.
    fn block_reason(&self) -> Option<String> {
        let too_large = self.transport.size_limit.too_large().map(|bytes| {
            format!(
                "a task of {bytes} bytes does not reach the workers; raise max_payload on the NATS servers between \
                the dispatcher and the workers"
            )
        });
        let silence = (self.unanswered_echoes > MAX_LOST_ECHOES).then(|| "NATS does not respond".to_owned());
        silence.or_else(|| self.broker.obstacle().map(|why| why.to_string())).or(too_large)
    }
}

impl Executor for &mut RemoteWorkers {
    async fn wait(&mut self, lanes: &mut KeyedScheduler<Event>, may_start: bool) -> Result<(), OwnershipEnd> {
        // Ending the ownership makes the supervisor start a new one, whose task numbers begin at 1 again.
        if self.rules.is_out_of_task_numbers() {
            return Err(OwnershipEnd::TakenOver);
        }
        if let Some(declared) = self.rules.unsure_type() {
            return Err(OwnershipEnd::UnsureType(Box::new(declared.clone())));
        }
        let resumption = self.rules.next_assignment(lanes).filter(|_| may_start);
        self.lookahead_scan.run_after(self.rules.lookahead_start(lanes), lanes.done_to());
        self.earlier.run(self.rules.backfills());
        tokio::select! {
            inbound = self.transport.next() => {
                self.handle_message(lanes, inbound.ok_or(OwnershipEnd::TakenOver)?);
                for _ in 1..MAX_MESSAGES_PER_POLL {
                    let Some(Some(inbound)) = self.transport.next().now_or_never() else { break };
                    self.handle_message(lanes, inbound);
                }
            }
            entries = self.lookahead_scan.next() => {
                entries.for_each(|entry| self.rules.add_lookahead_entry(lanes, entry));
            }
            Ok(()) = self.consumer.changed() => self.is_outdated = true,
            batch = self.earlier.next() => batch.into_iter().for_each(|batch| self.rules.backfills().offer(batch)),
            _ = self.ticks.tick() => self.send_echo(lanes),
            () = sleep_until(self.ownership.since + resumption.unwrap_or_default()), if resumption.is_some() => {}
        }
        Ok(())
    }

    fn start(&mut self, lanes: &mut KeyedScheduler<Event>, may_start: bool) {
        for address in self.rules.take_recalls() {
            self.transport.recall(&address);
            self.withdraw_unsent(|assignment| assignment.address == address);
        }
        if !may_start {
            return self.rules.stop_assigning();
        }
        let batch_bytes = self.transport.size_limit.for_packing(self.transport.max_payload());
        let mut assignments = self.rules.assign(lanes, self.ownership.since.elapsed(), batch_bytes);
        // Watched tasks are held back until the handover that lists them is written.
        self.awaiting_handover.extend(assignments.extract_if(.., |assignment| assignment.is_watched));
        self.send_tasks(&assignments);
    }

    fn stop(&mut self) {
        self.withdraw_unsent(|_| true);
        self.rules.stop(*self.stop_reason.borrow(), self.ownership.since.elapsed());
    }

    fn is_drained(&self, _: &KeyedScheduler<Event>) -> bool {
        self.rules.is_drained()
    }

    fn may_stop_with_relay(&self) -> bool {
        // `Stop::Alone` includes a process that has lost the relay's lease. It must not wait for the journal, which
        // then grows with the events of another process's store.
        *self.stop_reason.borrow() != Stop::Alone
    }

    fn wants_message(&self, lanes: &KeyedScheduler<Event>) -> bool {
        self.rules.wants_message(lanes)
    }

    fn read(&mut self, lanes: &mut KeyedScheduler<Event>, arrived: Arrived<Event>) -> Read {
        let committed = CommitTime::of(&arrived.message, arrived.position.stored_at);
        self.rules.read(lanes, arrived.with_original_id(), committed)
    }

    fn job(&mut self, lanes: &KeyedScheduler<Event>) -> Option<DbJob> {
        // Alternate with the other jobs, since the handover changes constantly while tasks are watched.
        if std::mem::take(&mut self.was_last_job_handover) {
            self.other_job(lanes).or_else(|| self.handover_job())
        } else {
            self.handover_job().or_else(|| self.other_job(lanes))
        }
    }

    fn answered(&mut self, lanes: &mut KeyedScheduler<Event>, reply: DbReply) {
        match reply {
            DbReply::Declaration(declaration) => {
                let has_changed = self.declaration.as_ref() != Some(&declaration);
                if has_changed {
                    self.declaration = Some(declaration.clone());
                }
                let late_types = self.rules.apply_declaration(lanes, declaration);
                self.earlier.follow(self.rules.subscription(), late_types);
                // The commands `pause` and `resume` wait until the published status shows their change.
                if has_changed {
                    self.publish_status(lanes);
                }
            }
            DbReply::Committed(events) => self.rules.finish_check(lanes, &events, self.ownership.since.elapsed()),
            DbReply::NextSeries { issuer, has_deleted } => {
                self.transport.issuer = issuer;
                self.rules.begin_series(has_deleted);
            }
            DbReply::Jobs(table) => {
                if table.is_none() {
                    let init = command("init --consumer --dispatcher ROLE");
                    let hint = hint!(
                        "to create the table and grant access to it, run this as the owner of schema waljet: {}",
                        init
                    );
                    tracing::warn!(
                        hint = %hint.printed(),
                        "running long jobs cannot be handed over to the next dispatcher without the table \
                         waljet.consumer_job"
                    );
                }
                self.rules.finish_job_sync(lanes, table);
            }
            DbReply::HandedOver(has_log) => {
                if let Some(has_log) = has_log {
                    self.rules.note_wait_log(has_log);
                }
                // The handover now lists these watched tasks, so send those that have not ended in the meantime.
                let mut written = std::mem::take(&mut self.being_written);
                written.retain(|assignment| self.rules.is_open(assignment.task));
                self.send_tasks(&written);
            }
            _ => {}
        }
    }

    fn rows_to_keep(&mut self, to: Position) -> Vec<u64> {
        self.rules.rows_to_keep(to.sequence)
    }
}

/// Logs the handlers whose circuit breaker has opened or closed between two reports.
fn log_breaker_changes(before: Option<&OwnerReport>, now: &OwnerReport) {
    let is_down = |handler: &HandlerReport| handler.hindrance == Some(WaitReason::Down);
    let down_before: Vec<_> = before.iter().flat_map(|report| &report.handlers).filter(|one| is_down(one)).collect();
    for handler in &now.handlers {
        let was_down = down_before.iter().any(|earlier| earlier.types == handler.types);
        let types = handler.types.join(", ");
        if is_down(handler) && !was_down {
            let tenants = (handler.down_tenants > 0).then_some(handler.down_tenants);
            let hint =
                "see the workers' log for the error; the handler's circuit breaker is open until a call succeeds";
            tracing::warn!(types, tenants, hint, "a handler is down: it has failed for ten aggregates in a row");
        } else if was_down && !is_down(handler) {
            tracing::info!(types, "a handler that was down works again");
        }
    }
}
