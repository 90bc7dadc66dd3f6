//! `waljet status`: reports what the relay is doing or, if no relay is running, the state of the slot and the stream.
//!
//! `relay_status` asks the running relay, or else PostgreSQL and NATS. `status` adds the problems of the timers, the
//! consumers and the webhook targets. It also runs the admission check, which objects if the database may be a copy of
//! another one, such as a restored dump.
//!
//! The checkpoint is the relay's record of its progress. A gap means that events may be missing, and a hole is a
//! message lost from the middle of the stream. "Given-up" events are those of a gap that an operator has accepted.

mod outbox;
mod stalled;
mod verdict;

use std::time::Duration;

use futures_util::future::join_all;
use serde::Serialize;
use tokio::time::timeout;
use waljet_config::{Config, Effective};
use waljet_event::headers::POSITION;
use waljet_fault::hint::command;
use waljet_fault::{Check, Fault, Finding, Hint, Remedy, hint};
use waljet_jetstream::ModeChoice;
use waljet_jetstream::error::UNREACHABLE;
use waljet_job::Exit;
use waljet_pipeline::diagnosis::{Fact, diagnose};
use waljet_pipeline::poll::LeaseStore;
use waljet_postgres::{CatchUpLock, PolledDatabase, SlotState, risks, slot};
use waljet_relay::RelayOptions;
use waljet_relay::observe::{Depth, add_holes, observe};

use crate::consumers::causes::{DEAD_LETTERS, RETRYING};
use crate::consumers::failed_events::{FailedEventKind, FailedEventLister};
use crate::consumers::problems::remark as remark_on_consumer;
use crate::consumers::{Consumers, FailedEvents, GivenUp, database_name, given_up};
use crate::init::first_start;
use crate::overview::{self, Condition, Overview, Problem, SystemPart};
use crate::problem::explain_read_failure;
use crate::running_relay::{self, RunningRelay};
use crate::streams::Streams;
use crate::{Operation, OperationOutcome, admission, served};

/// The `/readyz` query parameter that makes a standby count as ready. Without it, a rolling update would wait forever
/// for the new process.
pub const STANDBY_TOO: &str = "standby=ok";

/// The state of the problem that the last cleanup has failed.
pub(crate) const NOT_CLEANED_UP: &str = "not cleaned up";
/// The state of a new table whose first rows the relay cannot read.
pub(crate) const NOT_COPIED: &str = "not copied";

/// The timeout for optional database reads: the admission check, failed events and given-up events. An unreachable
/// database is reported as a separate problem.
const OPTIONAL_READ_TIMEOUT: Duration = Duration::from_secs(3);

/// The total timeout for a read that may try several database hosts. Each host has a shorter timeout of its own.
const ALL_HOSTS_TIMEOUT: Duration = Duration::from_secs(6);

/// The report of `waljet status`.
#[derive(Debug, Serialize)]
pub struct StatusReport {
    /// The source of the status, such as "the relay at 127.0.0.1:9464".
    pub from: String,
    /// `false` if no relay responded, and the database shows that none is active. A relay's response has its own field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready: Option<bool>,
    /// The state reported by the relay or the servers.
    #[serde(flatten)]
    pub answer: StatusResponse,
    /// What needs attention: first the dead letters or the gap of the relay, then consumers and targets.
    pub problems: Vec<Problem>,
    /// The errors behind the problems of consumers.
    pub failures: Vec<Failures>,
    /// The gaps after which the relay, the deliverer or a consumer has continued without some events.
    pub given_up: Vec<GivenUp>,
    /// Observations that may be intentional, and so are not problems.
    pub remarks: Vec<Hint>,
}

impl StatusReport {
    /// Creates a report that contains only the relay's state and problems.
    pub fn of_relay(from: String, answer: StatusResponse, problems: Vec<Problem>) -> Self {
        Self { from, ready: None, answer, problems, failures: Vec::new(), given_up: Vec::new(), remarks: Vec::new() }
    }
}

/// The failed events of a consumer that have one state.
#[derive(Debug, Serialize)]
pub struct Failures {
    /// The consumer.
    pub consumer: String,
    /// The consumer's database.
    pub database: String,
    /// `retrying` or `dead letters`.
    pub state: &'static str,
    /// The events.
    #[serde(flatten)]
    pub failed: FailedEvents,
}

impl Failures {
    /// Returns whether these are the events of a problem.
    #[must_use]
    pub fn belong_to(&self, problem: &Problem) -> bool {
        (&self.consumer, Some(&self.database), self.state) == (&problem.name, problem.database.as_ref(), problem.state)
    }
}

/// The state reported by the relay or, without one, by the servers. A field that could not be read is `None`.
#[derive(Debug, Serialize)]
#[serde(untagged)]
#[allow(missing_docs, reason = "the types say what the members are")]
pub enum StatusResponse {
    /// The response of a running relay.
    Relay(Box<RunningRelay>),
    /// No relay is running, and the configuration uses polling. `polling` is always `true`, and there is no slot.
    Polled { polling: bool, slot: (), checkpoint: Option<PolledCheckpoint>, stream: Option<StreamSummary> },
    /// No relay is running, and the configuration uses a slot.
    Replicated { slot: Option<Box<SlotState>>, stream: Option<StreamSummary> },
}

/// The checkpoint of a relay that polls.
#[derive(Debug, Serialize)]
pub struct PolledCheckpoint {
    /// Where the checkpoint is stored.
    pub store: &'static str,
    /// The position of the checkpoint.
    pub confirmed_lsn: Option<String>,
    /// Why events may be missing.
    pub gap: Option<String>,
    /// Whether a relay has the lease.
    pub owned: bool,
}

/// The state of the stream, as reported by NATS.
#[derive(Debug, Serialize)]
pub struct StreamSummary {
    /// The name of the stream.
    pub name: String,
    /// The sequence of its last event.
    pub last_sequence: u64,
    /// The position of that event.
    pub last_position: Option<String>,
    /// The NATS server that responded.
    pub server: String,
    /// The version of that server.
    pub server_version: String,
}

/// Asks for the state of the relay, and for the problems of all other components.
pub fn status(config: &Config) -> Operation<'_, StatusReport> {
    Box::pin(async move {
        let source = &config.relay.source;
        // With several hosts, skipping an unreachable one can take longer than the timeouts below. So open the shared
        // connection first, without a timeout.
        if config.servers.database.has_several_servers() {
            let _ = slot::show(&source.connect, &source.slot).await;
        }
        // Poll the admission check first. It can then reuse the session that has read the settings, which the login of
        // another read would close.
        let (objection, outcome, others, (given_up, unread_notes)) = tokio::join!(
            biased;
            timeout(OPTIONAL_READ_TIMEOUT, Box::pin(admission::objection(config))),
            relay_status(config),
            overview::apart_from_the_relay(config),
            all_given_up(config),
        );
        let objection = objection.ok().flatten();
        let Overview { problems, consumers, .. } = others?.report;
        let mut outcome = outcome?;
        // The built-in NATS server stops with `waljet serve`, so only starting that process helps.
        let is_nats_unreachable = outcome.faults.iter().any(|fault| fault.code == UNREACHABLE);
        if is_nats_unreachable && served::has_used(config).await.unwrap_or(false) {
            return Err(objection.unwrap_or_else(served::not_found).into());
        }

        // If a server is unreachable, the faults say so. Leave out the "cannot be read" problems that would repeat it.
        let has_faults = !outcome.faults.is_empty();
        let is_unreported = |problem: &Problem| !has_faults || problem.condition != Condition::Unknown;
        outcome.report.problems.extend(problems.into_iter().filter(is_unreported));
        if !has_faults {
            outcome.report.problems.extend(Box::pin(problems_of_outbox(&config.relay)).await);
            add_unsent_rows(&config.relay, &mut outcome.report).await;
        }
        // If the database may be a copy, report only that. The other problems follow from it, and their hints would
        // make the operator start processes in a copy.
        if let Some(objection) = objection {
            let Fault { message, code, advice: hint, .. } = &objection;
            let problem =
                Problem::new(SystemPart::Outbox, "", Condition::Stuck, "refused", format!("{message} [{code}]"));
            outcome.report.problems = vec![Problem { hint: hint.clone(), ..problem }];
            if has_faults {
                outcome.faults = vec![objection];
            }
        }

        outcome.report.failures = Box::pin(failures(config, &outcome.report.problems)).await;
        outcome.report.given_up = given_up;
        outcome.report.remarks.extend(unread_notes);
        outcome.report.remarks.extend(consumers.iter().filter_map(remark_on_consumer));
        outcome.report.answer = match outcome.report.answer {
            StatusResponse::Relay(running) => {
                // A standby has not loaded the dead letters.
                if running.is_standby() {
                    outcome.report.problems.extend(outbox::open_dead_letters(&config.relay).await);
                }
                outcome.report.remarks.extend(serial_mode_hint(&config.relay, &running));
                // `waljet serve` leaves the consumers out of its stored status, because the database has them anyway.
                let running =
                    if config.relay.has_own_broker { running.with("consumers", &consumers) } else { *running };
                StatusResponse::Relay(Box::new(running.with_counts_of(&consumers)))
            }
            answer => answer,
        };
        let is_stuck = outcome.exit == Exit::Done && outcome.report.has_stuck_events();
        Ok(outcome.shows_fault(is_stuck))
    })
}

/// Finds the problems of the slot and the outbox tables. `relay` must be narrowed to the tables that can be read.
pub(crate) async fn problems_of_outbox(relay: &RelayOptions) -> Vec<Problem> {
    let mut problems = problems_of_slot(relay).await;
    problems.extend(outbox::changed_tables(relay));
    problems.extend(outbox::dropped_with_rows(relay).await);
    problems.extend(outbox::missing_columns(relay).await);
    problems
}

/// Returns the problem of recent outbox rows that the first start of `waljet serve` has left unpublished.
pub(crate) async fn recent_unsent_rows(relay: &RelayOptions) -> Option<Problem> {
    timeout(ALL_HOSTS_TIMEOUT, Box::pin(first_start::problem(relay))).await.ok().flatten()
}

/// Reports the outbox rows that the first start of `waljet serve` has left unpublished. They are a problem while they
/// are recent, and only a remark afterwards.
async fn add_unsent_rows(relay: &RelayOptions, report: &mut StatusReport) {
    let Ok(remark) = timeout(ALL_HOSTS_TIMEOUT, Box::pin(first_start::remark(relay))).await else {
        report.remarks.push("the unpublished rows of the outbox were not counted in time".into());
        return;
    };
    let Some(remark) = remark else { return };
    match recent_unsent_rows(relay).await {
        Some(recent) => report.problems.push(recent),
        None => report.remarks.push(remark),
    }
}

/// Returns a hint on restoring throughput if the relay has fallen back to `serial` mode. The built-in server gets none:
/// only a replay can cause the fallback there, and `waljet serve` rejects `lanes` mode.
pub(crate) fn serial_mode_hint(relay: &RelayOptions, running: &RunningRelay) -> Option<Hint> {
    let (stream, mode) = (&running.details.nats.stream, running.details.sink.mode.as_deref());
    let has_fallen_back = mode == Some("serial") && relay.lane.mode == ModeChoice::Auto && !relay.lane.shared;
    (has_fallen_back && !relay.has_own_broker).then(|| {
        Hint::from(format!(
            "the relay sends one message at a time, because another publisher or a replay has written to stream \
             {stream:?}, or because it has the republish setting; if that is too slow, set allow_batched on the stream (nats-server 2.14 or later), or set \
             publisher.mode = \"lanes\", which keeps only the order of each aggregate"
        ))
    })
}

/// Finds inactive slots, rows that the slot does not send, and updates that the publication makes fail.
/// An unreachable database is reported separately.
async fn problems_of_slot(relay: &RelayOptions) -> Vec<Problem> {
    let Ok(Ok(risks)) = timeout(ALL_HOSTS_TIMEOUT, risks::read(&relay.source)).await else { return Vec::new() };
    let problem = |check: Check| {
        let (state, of_warning) = match check.name == risks::REPLICA_IDENTITY {
            true => ("updates fail", Condition::Stuck),
            false => ("not read", Condition::Attention),
        };
        let (condition, what, hint) = match check.finding {
            Finding::Good(_) => return None,
            Finding::Warning { message, .. } => (of_warning, message, check.advice),
            Finding::Fault(fault) => (Condition::Stuck, fault.message, fault.advice),
        };
        Some(Problem { hint, ..Problem::new(SystemPart::Outbox, "", condition, state, what) })
    };
    risks.problems.into_iter().chain(risks.left_over).filter_map(problem).collect()
}

/// Reads the errors of failed events. They are kept apart from the problems because they may contain event data, and
/// the status page shows problems without authentication.
async fn failures(config: &Config, problems: &[Problem]) -> Vec<Failures> {
    let (mut lister, mut all) = (FailedEventLister::new(config), Vec::new());
    for Problem { name, database, state, .. } in problems {
        let (database, kind) = match (database, *state) {
            (Some(database), DEAD_LETTERS) => (database, FailedEventKind::Dead),
            (Some(database), RETRYING) => (database, FailedEventKind::Failing),
            _ => continue,
        };
        if let Ok(Some(failed)) = timeout(OPTIONAL_READ_TIMEOUT, lister.list(database, name, kind)).await {
            all.push(Failures { consumer: name.clone(), database: database.clone(), state, failed });
        }
    }
    all
}

/// Returns the notes about given-up events, and why some could not be read.
async fn all_given_up(config: &Config) -> (Vec<GivenUp>, Vec<Hint>) {
    let databases = Consumers::new(config, None).databases;
    let mut sources =
        Vec::from([SystemPart::Relay, SystemPart::Webhooks].map(|part| (&config.relay.source.connect, part)));
    for database in &databases {
        sources.push((database, SystemPart::Consumer));
    }
    let mut reads = Vec::new();
    for &(database, part) in &sources {
        reads.push(timeout(OPTIONAL_READ_TIMEOUT, given_up::read_of(database, part)));
    }
    let (mut all, mut unread) = (Vec::new(), Vec::new());
    for (read, (database, _)) in join_all(reads).await.into_iter().zip(sources) {
        let unknown = |why: Hint| hint!("given-up events of {} may not be listed: {}", database_name(database), why);
        match read {
            Ok(Ok(notes)) => all.extend(notes),
            Ok(Err(fault)) => unread.push(unknown(explain_read_failure(&fault))),
            Err(_) => unread.push(unknown(format!("no response within {} s", OPTIONAL_READ_TIMEOUT.as_secs()).into())),
        }
    }
    unread.dedup();
    (all, unread)
}

/// Asks the running relay, or both servers if no relay responds. With a gap, it has the exit status of `waljet run`.
pub fn relay_status(config: &Config) -> Operation<'_, StatusReport> {
    Box::pin(async move {
        let why = match running_relay::status(config).await {
            Ok((relay, from)) => return Ok(of_running_relay(relay, from)),
            // The stream is in the built-in NATS server of `waljet serve`, which this command cannot reach.
            Err(why) if config.servers.is_store_elsewhere => return Ok(Box::pin(without_serve(config, &why)).await),
            Err(why) => why,
        };
        let read_facts = async {
            let mut facts = observe(&config.relay, Depth::Losses).await;
            (add_holes(&config.relay, &mut facts).await, facts)
        };
        let (servers, blocker, (holes, facts)) = tokio::join!(
            ask_servers(&config.relay, stream_state(&config.relay)),
            blocking_session(&config.relay),
            read_facts
        );
        let FromServers { answer, mut no_relay_problem, faults } = servers;

        let diagnosis = diagnose(&facts);
        // A deleted stream is among the `faults`.
        let has_lost_messages = diagnosis.has_lost_messages();
        let mut problems = Vec::from_iter(diagnosis.into_gap().map(gap_problem));
        problems.extend(holes.as_ref().map(overview::of_holes));
        let has_gap = has_lost_messages || !problems.is_empty();
        if no_relay_problem.is_none() && !has_gap && faults.is_empty() {
            no_relay_problem = Box::pin(stalled::problem(&config.relay, &facts)).await;
        }
        let ready = (blocker.is_some() || no_relay_problem.is_some()).then_some(false);
        // A relay would only stop at the gap again, so do not advise starting it yet.
        let first = blocker.or(no_relay_problem.filter(|_| !has_gap));
        // List a blocking session first: while it exists, the repair that the gap's hint suggests cannot start.
        problems.splice(0..0, first);
        if faults.is_empty() {
            problems.extend(outbox::open_dead_letters(&config.relay).await);
        }

        // Without a checkpoint and without NATS, this is probably a new installation.
        let is_new = matches!(facts.checkpoint, Fact::Absent) && faults.iter().any(|fault| fault.code == UNREACHABLE);
        let new = is_new.then_some("no relay has a checkpoint here yet; waljet serve starts a NATS server of its own");
        // If the role may not read the checkpoint or the holes, say that this status cannot rule out a gap.
        let read_faults = facts.checkpoint.fault().into_iter().chain(facts.holes.fault());
        for Fault { message, advice, .. } in read_faults.filter(|fault| fault.remedy == Remedy::Grant) {
            let (what, hint) = (format!("gaps cannot be seen: {message}"), advice.clone());
            problems
                .push(Problem { hint, ..Problem::new(SystemPart::Relay, "", Condition::Unknown, "not seen", what) });
        }
        let status =
            StatusReport { ready, ..StatusReport::of_relay(format!("the servers, since {why}"), answer, problems) };
        let outcome = OperationOutcome::of(status).remarks(new).missing(faults);
        Ok(if has_gap { OperationOutcome { exit: Exit::Gap, ..outcome } } else { outcome })
    })
}

/// Builds the report from the response of a running relay. `from` says where that response came from.
fn of_running_relay(relay: RunningRelay, from: String) -> OperationOutcome<StatusReport> {
    let letters = &relay.details.dead_letter_store;
    let has_gap = relay.details.holes.is_some();
    let mut problems = Vec::from_iter(relay.details.holes.as_ref().map(overview::of_holes));
    problems.extend(overview::of_dead_letters(letters.dead, letters.parked));
    problems.extend(relay.details.parts.iter().filter_map(overview::of_colocated_part));
    problems.extend(relay.fault("clean_up_fault").map(outbox::failed_clean_up));
    problems.extend(relay.fault("copy_fault").map(outbox::failed_copy));
    let answer = StatusResponse::Relay(Box::new(relay));
    let outcome = OperationOutcome::of(StatusReport::of_relay(from, answer, problems));
    if has_gap { OperationOutcome { exit: Exit::Gap, ..outcome } } else { outcome }
}

/// Reports what the database knows when no `waljet serve` process reports its state. The outcome is always a failure.
async fn without_serve(config: &Config, why: &str) -> OperationOutcome<StatusReport> {
    let FromServers { answer, mut faults, .. } = ask_servers(&config.relay, built_in_stream_state(config)).await;
    let stopped = served::without_state(why);
    let mut problems = vec![Problem {
        hint: stopped.advice.clone(),
        ..Problem::new(SystemPart::Relay, "", Condition::Stuck, "not running", why)
    }];
    problems.extend(blocking_session(&config.relay).await);
    if faults.is_empty() {
        problems.extend(outbox::open_dead_letters(&config.relay).await);
    }
    faults.push(stopped);
    let status =
        StatusReport { ready: Some(false), ..StatusReport::of_relay("the database".to_owned(), answer, problems) };
    OperationOutcome::of(status).missing(faults)
}

/// Describes the stream with which the next built-in NATS server begins.
async fn built_in_stream_state(config: &Config) -> Result<StreamSummary, Fault> {
    let name = config.relay.stream.stream.clone();
    let stream = Streams::new(config).open(&name, ">").await?;
    let last_sequence = stream.bounds.last;
    let last = stream.next_id(last_sequence).await?;
    let last_position = last.and_then(|last| last.headers.get(POSITION).map(str::to_owned));
    Ok(StreamSummary {
        name,
        last_sequence,
        last_position,
        server: "built-in".to_owned(),
        server_version: String::new(),
    })
}

/// The state read from the servers when no relay responds.
struct FromServers {
    answer: StatusResponse,
    /// Set if the slot or the lease shows that no relay is active. An unreachable admin endpoint does not prove that.
    no_relay_problem: Option<Problem>,
    /// Why a part of the state is missing.
    faults: Vec<Fault>,
}

/// Reads the slot or the polling checkpoint, together with `stream`. Errors are collected, not returned.
async fn ask_servers(relay: &RelayOptions, stream: impl Future<Output = Result<StreamSummary, Fault>>) -> FromServers {
    let mut faults = Vec::new();
    if relay.polls() {
        let (checkpoint, stream) = tokio::join!(Box::pin(polled_checkpoint(relay)), stream);
        let checkpoint = checkpoint.map_err(|fault| faults.push(fault)).ok();
        let stream = stream.map_err(|fault| faults.push(fault)).ok();
        let is_unowned = checkpoint.as_ref().is_some_and(|checkpoint| !checkpoint.owned);
        let no_relay_problem = is_unowned.then(|| not_running("no relay has the lease for polling"));
        FromServers {
            answer: StatusResponse::Polled { polling: true, slot: (), checkpoint, stream },
            no_relay_problem,
            faults,
        }
    } else {
        let (slot, stream) = tokio::join!(slot::show(&relay.source.connect, &relay.source.slot), stream);
        let no_relay_problem = slot.as_ref().ok().and_then(|slot| unread_slot(relay, slot.as_ref()));
        let slot = slot.map_err(|fault| faults.push(fault)).ok().flatten().map(Box::new);
        let stream = stream.map_err(|fault| faults.push(fault)).ok();
        FromServers { answer: StatusResponse::Replicated { slot, stream }, no_relay_problem, faults }
    }
}

/// Reports the session that blocks every relay from starting. An unreachable database is reported separately.
async fn blocking_session(relay: &RelayOptions) -> Option<Problem> {
    let Fault { message, advice: hint, .. } = CatchUpLock::block_reason(&relay.source).await.ok()??;
    Some(Problem { hint, ..Problem::new(SystemPart::Relay, "", Condition::Attention, "waiting", message) })
}

/// Returns the problem that no relay reads the slot, or that the slot is missing.
fn unread_slot(relay: &RelayOptions, slot: Option<&SlotState>) -> Option<Problem> {
    let (name, database) = (&relay.source.slot, relay.source.connect.dbname());
    match slot {
        Some(slot) => slot.active_pid.is_none().then(|| not_running(&format!("no relay reads slot {name:?}"))),
        None => Some(not_running(&format!("database {database:?} has no slot {name:?}")).hint(command("check"))),
    }
}

fn not_running(what: &str) -> Problem {
    let hint =
        hint!("start it: {}; if it is running, its log shows what it is doing or waiting for", Remedy::StartRelay);
    Problem::new(SystemPart::Relay, "", Condition::Stuck, "not running", what).hint(hint)
}

fn gap_problem(fault: Fault) -> Problem {
    let what = format!("events may be missing: {} [{}]", fault.summary(), fault.code);
    Problem { hint: fault.advice, ..Problem::new(SystemPart::Relay, "", Condition::Stuck, "gap", what) }
}

/// Requests a health endpoint of the running relay, such as `/livez`, and reports the response body.
pub fn probe(config: &Config, path: String) -> Operation<'_, String> {
    Box::pin(async move {
        let (is_healthy, text) = running_relay::probe(config, &path).await.unwrap_or_else(|why| (false, why + "\n"));
        Ok(OperationOutcome::of(text).shows_fault(!is_healthy))
    })
}

/// Checks the liveness of the process in a container, and reports the response body.
pub fn probe_container(values: &Effective) -> Operation<'_, String> {
    Box::pin(async move {
        let (is_healthy, text) = running_relay::probe_container(values).await.unwrap_or_else(|why| (false, why + "\n"));
        Ok(OperationOutcome::of(text).shows_fault(!is_healthy))
    })
}

async fn polled_checkpoint(relay: &RelayOptions) -> Result<PolledCheckpoint, Fault> {
    let database = PolledDatabase::new(relay.source.clone());
    let stored = database.load().await?;
    Ok(PolledCheckpoint {
        store: "postgres",
        confirmed_lsn: stored.as_ref().map(|stored| stored.confirmed.lsn.to_string()),
        gap: stored.and_then(|stored| stored.gap).map(|gap| gap.to_string()),
        owned: database.is_owned().await?,
    })
}

async fn stream_state(relay: &RelayOptions) -> Result<StreamSummary, Fault> {
    let (nats, name) = (&relay.nats, &relay.stream.stream);
    let client = waljet_jetstream::connect(nats).await?;
    let tail = waljet_jetstream::read_tail(&client, nats, name, &relay.stream.subject_space).await?;
    let server = client.server_info();
    Ok(StreamSummary {
        name: name.clone(),
        last_sequence: tail.sequence,
        last_position: tail.position.map(|position| position.to_string()),
        server: server.server_name,
        server_version: server.version,
    })
}
