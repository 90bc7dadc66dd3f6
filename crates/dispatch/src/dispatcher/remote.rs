//! Connects the rules for workers with messages, the clock and the database.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, sleep_until};
use waljet_engine::database::{CommitTime, Declaration, HandlerReport, Hindrance, OwnerStatus, Report};
use waljet_engine::error::SETTINGS;
use waljet_engine::keeper::{Job, Reply};
use waljet_engine::outlet::{End, Outlet};
use waljet_engine::ownership::Ownership;
use waljet_engine::rules::{Arrived, Failure, Flow, Position, Read};
use waljet_engine::service::Service;
use waljet_engine::ticks;
use waljet_fault::hint::command;
use waljet_fault::{Repeats, hint};
use waljet_stream::{Broker, Event};

use super::earlier_events::EarlierEvents;
use super::post::{Mail, Names, Post};
use super::results::ResultLog;
use super::rules::{Answer, Answered, Assignment, Beat, CAUSES_OF_SILENCE, Dispatch, RunningJobs, Stop};
use super::scout::Scout;
use super::{DeclaredConsumer, Role};

/// The time between two beats.
pub(super) const BEAT: Duration = Duration::from_secs(1);
/// So many messages are taken at once, so that their answers share a query.
const MAIL_AT_ONCE: usize = 256;
/// A new series of tickets begins when so many rows were kept. Each can hold 8 kB of an index, for two series.
const ROWS_OF_A_SERIES: usize = 32;
/// After so many echoes that have not come back, the owner reports that it does not reach NATS.
const LOST_ECHOES: u32 = 10;

/// The workers of a consumer, in any processes.
pub(super) struct RemoteWorkers {
    rules: Dispatch<Event>,
    post: Post,
    ownership: Arc<Ownership>,
    broker: Broker,
    scout: Scout,
    earlier: Box<EarlierEvents>,
    role: watch::Sender<Role>,
    results: ResultLog,
    refusals: Repeats,
    ticks: Interval,
    last_beat: Instant,
    /// The echoes that were sent since then. A time would also pass while this process is frozen.
    open_echoes: u32,
    /// The declaration as it was last read, and the beats since then.
    declaration: Option<Declaration>,
    declaration_age: Beat,
    /// Says whether it may have changed since then.
    changes: watch::Receiver<()>,
    /// Changes if it certainly has, as by an operator's command.
    consumer: watch::Receiver<DeclaredConsumer>,
    is_outdated: bool,
    /// What the database has, and what it is to have.
    reported: Option<(usize, Vec<String>, Report)>,
    to_report: Option<OwnerStatus>,
    is_sweep_due: bool,
    /// The watched tasks that wait for the next handover, and those that wait for the one that is being written.
    unwritten: Vec<Assignment<Event>>,
    being_written: Vec<Assignment<Event>>,
    /// Whether its last job was a handover.
    has_handed_over: bool,
    /// Whose turn it is among the other kinds of jobs.
    next_kind: usize,
    stop_reason: watch::Receiver<Stop>,
}

impl RemoteWorkers {
    pub(super) fn new(
        post: Post,
        rules: Dispatch<Event>,
        ownership: Arc<Ownership>,
        (service, created): (&Service, i64),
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
        let scout = Scout::new(broker.clone(), created);
        let last_beat = ownership.since - BEAT;
        Self {
            rules,
            post,
            ownership,
            broker,
            scout,
            earlier,
            role,
            results,
            refusals: Repeats::default(),
            ticks: ticks(BEAT),
            last_beat,
            open_echoes: 0,
            declaration: None,
            declaration_age: 0,
            changes,
            consumer,
            is_outdated: false,
            reported: None,
            to_report: None,
            is_sweep_due: false,
            unwritten: Vec::new(),
            being_written: Vec::new(),
            has_handed_over: false,
            next_kind: 0,
            stop_reason,
        }
    }

    /// Ends an owner that is drained. Returns its last handover, and what it needs to report about its long jobs.
    pub(super) fn leave(self) -> (Job, (RunningJobs, Post)) {
        let (handover, jobs) = self.rules.leave(self.ownership.since.elapsed());
        (Job::HandOver(self.post.issuer.owned, handover), (jobs, self.post))
    }

    fn take(&mut self, flow: &mut Flow<Event>, mail: Mail) {
        let now = self.ownership.since.elapsed();
        match mail {
            Mail::Request { address, names: Names { worker, tasks }, mut request, has_former_subject } => {
                if has_former_subject {
                    // It may work for a copy of the database. So it gets no tasks, but its running calls count.
                    request.concurrency = 0;
                }
                request
                    .working
                    .iter()
                    .filter_map(|task| task.number)
                    .for_each(|task| self.post.size_limit.confirmed(task));
                for Answered { task, answer, .. } in &request.answers {
                    self.post.size_limit.confirmed(*task);
                    self.results.answered(*task, answer);
                    if let Answer::Failed(_, reason) = answer {
                        tracing::debug!(worker, reason, "a task has failed");
                    }
                }
                // A worker declares again if it hears nothing, though it may only be busy.
                let needs_reply = self.rules.is_first_in_beat(&address);
                let declare = needs_reply && (has_former_subject || !self.rules.knows(&request.options.handlers));
                // The tickets of another database's owner, or of this one's successor, are valid.
                if needs_reply && !has_former_subject && self.ownership.holds() {
                    let revoked = request.working.iter().zip(tasks).filter(|(task, _)| self.rules.is_revoked(task));
                    self.post.revoke(&address, revoked.map(|(_, id)| id).collect());
                }
                // Commands rely on the report when they refuse to remove what a worker needs.
                if self.rules.hear(flow, &address, request, now) {
                    self.report(flow);
                }
                if needs_reply {
                    self.post.reply(&address, declare, None);
                }
            }
            Mail::Refused(address, error) => {
                if self.refusals.should_log(SETTINGS, Instant::now().into_std()) {
                    tracing::warn!(error, "refused the request of a worker");
                }
                self.post.reply(&address, false, Some(error));
            }
            Mail::Undelivered(task) => {
                self.post.size_limit.undelivered(task);
                self.rules.undelivered(task);
            }
            // After an outage, the echoes of all its seconds arrive together.
            Mail::Echo if self.last_beat.elapsed() < BEAT / 2 => {}
            Mail::Echo => self.beat(flow),
        }
    }

    /// Asks NATS for the next beat. Without beats, nothing else would tell operators why the events wait.
    fn tick(&mut self, flow: &Flow<Event>) {
        self.post.echo();
        self.open_echoes += 1;
        if self.open_echoes > LOST_ECHOES {
            self.report(flow);
        }
    }

    fn beat(&mut self, flow: &mut Flow<Event>) {
        self.open_echoes = 0;
        if std::mem::replace(&mut self.last_beat, Instant::now()).elapsed() > BEAT * 3 / 2 {
            self.rules.outage_is_over();
        }
        let workers = self.rules.beat(flow, self.ownership.since.elapsed());
        if workers > 0 {
            tracing::warn!(workers, hint = CAUSES_OF_SILENCE, "workers have become silent; their events go to others");
        }
        if let Some(bytes) = self.post.size_limit.beat() {
            let hint = "if no worker has died, a server between dispatcher and workers has a lower max_payload";
            tracing::warn!(bytes, hint, "a message with tasks has not arrived; the next ones are smaller");
        }
        self.declaration_age += 1;
        self.is_sweep_due = true;
        self.report(flow);
    }

    fn report(&mut self, flow: &Flow<Event>) {
        let mut status = OwnerStatus { attempts: flow.attempts(), ..self.rules.status() };
        status.report.is_search_stalled = self.earlier.is_stalled();
        status.report.obstacle = self.obstacle();
        let report = Some((status.workers, status.unserved_types.clone(), status.report.clone()));
        // The date differs a little from one call to the next, so it is not compared.
        for handler in &mut status.report.handlers {
            handler.paused_until = handler.pause_end.map(|end| self.ownership.date_of(end).0);
        }
        if self.reported != report {
            log_outages(self.reported.as_ref().map(|(.., before)| before), &status.report);
            self.reported = report;
            self.to_report = Some(status.clone());
        }
        if self.ownership.holds() {
            self.role.send_replace(self.obstacle().map_or(Role::Owner(status), Role::Blocked));
        }
    }

    fn send(&mut self, assignments: &[Assignment<Event>]) {
        self.results.sent(assignments);
        for (task, size) in self.post.send(assignments) {
            let limit = self.post.max_payload();
            let reason = format!("with its ticket it has {size} bytes, but the NATS server's max_payload is {limit}");
            self.rules.end(task, Answer::Failed(Failure::Rejected, reason));
        }
    }

    /// Ends some of the tasks that wait for a handover, as if their workers had returned them.
    fn withdraw(&mut self, is_meant: impl Fn(&Assignment<Event>) -> bool) {
        for waiting in [&mut self.being_written, &mut self.unwritten] {
            for assignment in waiting.extract_if(.., |assignment| is_meant(assignment)) {
                self.rules.end(assignment.task, Answer::Returned);
            }
        }
    }

    fn handover_job(&mut self) -> Option<Job> {
        let handover = self.rules.take_handover(self.ownership.since.elapsed())?;
        self.being_written.append(&mut self.unwritten);
        self.has_handed_over = true;
        Some(Job::HandOver(self.post.issuer.owned, handover))
    }

    fn other_job(&mut self, flow: &Flow<Event>) -> Option<Job> {
        // Before the check, so that a job is revoked when its failure is stored. A successor would count it again.
        if let Some(changes) = self.rules.begin_job_sync() {
            return Some(Job::SyncJobs(self.post.issuer.owned, changes));
        }
        // By turns: with a slow database, the jobs of each beat would keep the later ones waiting for ever.
        let kinds = [Self::report_job, Self::sweep_job, Self::series_job, Self::declaration_job, Self::check_job];
        let mut turns = kinds.iter().enumerate().cycle().skip(std::mem::take(&mut self.next_kind)).take(kinds.len());
        turns.find_map(|(index, job)| job(self, flow).inspect(|_| self.next_kind = index + 1))
    }

    fn report_job(&mut self, _: &Flow<Event>) -> Option<Job> {
        self.to_report.take().map(|status| Job::Report { owned: self.post.issuer.owned, status, gap: None })
    }

    fn sweep_job(&mut self, flow: &Flow<Event>) -> Option<Job> {
        let open = std::mem::take(&mut self.is_sweep_due).then(|| self.rules.open_tasks(flow)).flatten()?;
        Some(Job::EndOthers { issuer: self.post.issuer, open, last: self.rules.last_task() })
    }

    fn series_job(&mut self, _: &Flow<Event>) -> Option<Job> {
        self.rules.series_to_end(ROWS_OF_A_SERIES).map(|former| Job::NextSeries(self.post.issuer, former))
    }

    fn declaration_job(&mut self, flow: &Flow<Event>) -> Option<Job> {
        let issuer = self.post.issuer;
        if let Some(change) = self.earlier.next_change(self.rules.next_coverage_change(flow)) {
            return Some(Job::ChangeCoverage(issuer.owned, change));
        }
        let may_have_changed = self.changes.has_changed().unwrap_or(true);
        let is_outdated = std::mem::take(&mut self.is_outdated);
        let age = if is_outdated { Beat::MAX } else { self.declaration_age };
        if self.rules.needs_declaration(flow, age, may_have_changed || is_outdated) {
            self.changes.mark_unchanged();
            self.declaration_age = 0;
            return Some(Job::Declaration(issuer.owned));
        }
        None
    }

    fn check_job(&mut self, flow: &Flow<Event>) -> Option<Job> {
        self.rules.begin_check(flow).map(|events| Job::Check(self.post.issuer.owned, events))
    }

    /// Returns why events do not get from the stream to the workers.
    fn obstacle(&self) -> Option<String> {
        let too_large = self.post.size_limit.too_large().map(|bytes| {
            format!("a task of {bytes} bytes does not reach the workers; raise max_payload on the servers in between")
        });
        let silence = (self.open_echoes > LOST_ECHOES).then(|| "NATS does not answer".to_owned());
        silence.or_else(|| self.broker.obstacle().map(|why| why.to_string())).or(too_large)
    }
}

impl Outlet for &mut RemoteWorkers {
    async fn wait(&mut self, flow: &mut Flow<Event>, may_start: bool) -> Result<(), End> {
        if self.rules.is_worn_out() {
            return Err(End::TakenOver);
        }
        if let Some(declared) = self.rules.unsure_type() {
            return Err(End::UnsureType(Box::new(declared.clone())));
        }
        let resumption = self.rules.next_assignment(flow).filter(|_| may_start);
        self.scout.run_after(self.rules.scout_after(flow), flow.done_to());
        self.earlier.run(self.rules.backfills());
        tokio::select! {
            mail = self.post.next() => {
                self.take(flow, mail.ok_or(End::TakenOver)?);
                for _ in 1..MAIL_AT_ONCE {
                    let Some(Some(mail)) = self.post.next().now_or_never() else { break };
                    self.take(flow, mail);
                }
            }
            sightings = self.scout.next() => sightings.for_each(|sighting| self.rules.sight(flow, sighting)),
            Ok(()) = self.consumer.changed() => self.is_outdated = true,
            batch = self.earlier.next() => batch.into_iter().for_each(|batch| self.rules.backfills().offer(batch)),
            _ = self.ticks.tick() => self.tick(flow),
            () = sleep_until(self.ownership.since + resumption.unwrap_or_default()), if resumption.is_some() => {}
        }
        Ok(())
    }

    fn start(&mut self, flow: &mut Flow<Event>, may_start: bool) {
        for address in self.rules.take_recalls() {
            self.post.recall(&address);
            self.withdraw(|assignment| assignment.address == address);
        }
        if !may_start {
            return self.rules.stop_assigning();
        }
        let batch_bytes = self.post.size_limit.for_packing(self.post.max_payload());
        let mut assignments = self.rules.assign(flow, self.ownership.since.elapsed(), batch_bytes);
        self.unwritten.extend(assignments.extract_if(.., |assignment| assignment.is_watched));
        self.send(&assignments);
    }

    fn stop(&mut self) {
        self.withdraw(|_| true);
        self.rules.stop(*self.stop_reason.borrow(), self.ownership.since.elapsed());
    }

    fn is_drained(&self, _: &Flow<Event>) -> bool {
        self.rules.is_drained()
    }

    fn may_stop_with_relay(&self) -> bool {
        // After the loss of its lease, a process must not wait: the journal then grows with the events of another store.
        *self.stop_reason.borrow() != Stop::Alone
    }

    fn wants_message(&self, flow: &Flow<Event>) -> bool {
        self.rules.wants_message(flow)
    }

    fn read(&mut self, flow: &mut Flow<Event>, arrived: Arrived<Event>) -> Read {
        let committed = CommitTime::of(&arrived.message, arrived.position.stored_at);
        self.rules.read(flow, arrived.with_original_id(), committed)
    }

    fn job(&mut self, flow: &Flow<Event>) -> Option<Job> {
        // By turns, since the handover changes all the time while tasks are watched.
        if std::mem::take(&mut self.has_handed_over) {
            self.other_job(flow).or_else(|| self.handover_job())
        } else {
            self.handover_job().or_else(|| self.other_job(flow))
        }
    }

    fn answered(&mut self, flow: &mut Flow<Event>, reply: Reply) {
        match reply {
            Reply::Declaration(declaration) => {
                let has_changed = self.declaration.as_ref() != Some(&declaration);
                if has_changed {
                    self.declaration = Some(declaration.clone());
                }
                let late_types = self.rules.declared(flow, declaration);
                self.earlier.follow(self.rules.subscription(), late_types);
                // The commands `pause` and `resume` wait for this.
                if has_changed {
                    self.report(flow);
                }
            }
            Reply::Committed(events) => self.rules.finish_check(flow, &events, self.ownership.since.elapsed()),
            Reply::NextSeries { issuer, has_deleted } => {
                self.post.issuer = issuer;
                self.rules.begin_series(has_deleted);
            }
            Reply::Jobs(table) => {
                if table.is_none() {
                    let init = command("init --consumer --dispatcher ROLE");
                    let hint = hint!("as the owner of schema waljet: {}", init);
                    tracing::warn!(
                        hint = %hint.printed(),
                        "long jobs cannot be handed over without the table waljet.consumer_job"
                    );
                }
                self.rules.finish_job_sync(flow, table);
            }
            Reply::HandedOver(has_log) => {
                if let Some(has_log) = has_log {
                    self.rules.note_wait_log(has_log);
                }
                let mut written = std::mem::take(&mut self.being_written);
                written.retain(|assignment| self.rules.is_open(assignment.task));
                self.send(&written);
            }
            _ => {}
        }
    }

    fn rows_to_keep(&mut self, to: Position) -> Vec<u64> {
        self.rules.rows_to_keep(to.sequence)
    }
}

/// Logs the handlers that have gone down or come back between two reports.
fn log_outages(before: Option<&Report>, now: &Report) {
    let is_down = |handler: &HandlerReport| handler.hindrance == Some(Hindrance::Down);
    let down_before: Vec<_> = before.iter().flat_map(|report| &report.handlers).filter(|one| is_down(one)).collect();
    for handler in &now.handlers {
        let was_down = down_before.iter().any(|earlier| earlier.types == handler.types);
        let types = handler.types.join(", ");
        if is_down(handler) && !was_down {
            let tenants = (handler.down_tenants > 0).then_some(handler.down_tenants);
            let hint = "its workers' log has the error; its circuit breaker is open until a call has no error";
            tracing::warn!(types, tenants, hint, "a handler is down: it has failed for ten aggregates in a row");
        } else if was_down && !is_down(handler) {
            tracing::info!(types, "a handler that was down works again");
        }
    }
}
