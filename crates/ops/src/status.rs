//! What the relay is doing. If no relay runs, the state of the slot and the stream.

mod outbox;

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
use waljet_pipeline::poll::Lease;
use waljet_postgres::error::SLOT_MISSING;
use waljet_postgres::{CatchUpLock, PolledDatabase, SlotState, risks, slot};
use waljet_relay::{RelayOptions, checkpoint, gap, journal};

use crate::consumers::causes::{DEAD_LETTERS, RETRYING};
use crate::consumers::failed_events::{Kind, Lister};
use crate::consumers::problems::remark as remark_on_consumer;
use crate::consumers::{Consumers, FailedEvents, GivenUp, database_name, given_up};
use crate::init::first_start;
use crate::overview::{self, Condition, Overview, Part, Problem};
use crate::problem::why_unread;
use crate::running_relay::{self, RunningRelay};
use crate::streams::Streams;
use crate::{Operation, Outcome, admission, served};

/// The query of `/readyz` with which a standby counts as ready. Without it, a rolling update would wait for ever for
/// the new process.
pub const STANDBY_TOO: &str = "standby=ok";

/// How long a database may take to say whose it is, and which events were given up. If it does not answer, a
/// problem says so.
const NOTES_WITHIN: Duration = Duration::from_secs(3);

/// How long all hosts of the database may take to say what they have. Each has a shorter limit of its own.
const HOSTS_WITHIN: Duration = Duration::from_secs(6);

/// The status, and who was asked for it.
#[derive(Debug, Serialize)]
pub struct Status {
    /// Such as "the relay at 127.0.0.1:9464".
    pub from: String,
    /// `false` if no relay has answered, and the database shows that none works. A relay's answer has this member itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready: Option<bool>,
    /// What it has said.
    #[serde(flatten)]
    pub answer: Answer,
    /// What needs attention: first the dead letters or the gap of the relay, then consumers and targets.
    pub problems: Vec<Problem>,
    /// The errors behind the problems of consumers.
    pub failures: Vec<Failures>,
    /// The gaps after which the relay, the deliverer or a consumer has continued without some events.
    pub given_up: Vec<GivenUp>,
    /// What may be intended, and so is no problem.
    pub remarks: Vec<Hint>,
}

impl Status {
    /// Takes what is known about the relay.
    pub fn of_relay(from: String, answer: Answer, problems: Vec<Problem>) -> Self {
        Self { from, ready: None, answer, problems, failures: Vec::new(), given_up: Vec::new(), remarks: Vec::new() }
    }
}

/// The failed events of a consumer that have one state.
#[derive(Debug, Serialize)]
pub struct Failures {
    /// The consumer.
    pub consumer: String,
    /// Its database.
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

/// What the relay or the servers have said. A member that could not be read is `None`.
#[derive(Debug, Serialize)]
#[serde(untagged)]
#[allow(missing_docs, reason = "the types say what the members are")]
pub enum Answer {
    /// A relay runs.
    Relay(Box<RunningRelay>),
    /// None runs, and it would poll. So `polling` is `true`, and there is no slot.
    Polled { polling: bool, slot: (), checkpoint: Option<PolledCheckpoint>, stream: Option<StreamState> },
    /// None runs, and it would read a slot.
    Replicated { slot: Option<Box<SlotState>>, stream: Option<StreamState> },
}

/// The checkpoint of a relay that polls.
#[derive(Debug, Serialize)]
pub struct PolledCheckpoint {
    /// Where it is kept.
    pub store: &'static str,
    /// Its position.
    pub confirmed_lsn: Option<String>,
    /// Why events may be missing.
    pub gap: Option<String>,
    /// Whether a relay has the lease.
    pub owned: bool,
}

/// The stream, as the broker reports it.
#[derive(Debug, Serialize)]
pub struct StreamState {
    /// Its name.
    pub name: String,
    /// The sequence of its last event.
    pub last_sequence: u64,
    /// The position of that event.
    pub last_position: Option<String>,
    /// The server that has answered.
    pub server: String,
    /// The version of that server.
    pub server_version: String,
}

/// Asks for the state of the relay, and for the problems of all other parts. These do not change the exit code.
pub fn status(config: &Config) -> Operation<'_, Status> {
    Box::pin(async move {
        let source = &config.relay.source;
        // Passing over a vanished host takes longer than a reading may. So this opens their connection first.
        if config.servers.database.has_several_servers() {
            let _ = slot::show(&source.connect, &source.slot).await;
        }
        // The admission comes first: it can use the session that has read the settings, until a login closes that.
        let (objection, relay, others, (given_up, unread_notes)) = tokio::join!(
            biased;
            timeout(NOTES_WITHIN, Box::pin(admission::objection(config))),
            relay_status(config),
            overview::apart_from_the_relay(config),
            all_given_up(config),
        );
        let objection = objection.ok().flatten();
        let Overview { problems, consumers, .. } = others?.report;
        let mut relay = relay?;
        // Its NATS server ends with it, so nothing but that process can help.
        if relay.faults.iter().any(|fault| fault.code == UNREACHABLE) && served::has_used(config).await.unwrap_or(false)
        {
            return Err(objection.unwrap_or_else(served::not_found).into());
        }
        // The faults already say that a server cannot be read.
        let is_news = |problem: &Problem| relay.faults.is_empty() || problem.condition != Condition::Unknown;
        relay.report.problems.extend(problems.into_iter().filter(is_news));
        if relay.faults.is_empty() {
            relay.report.problems.extend(problems_of_slot(&config.relay).await);
            relay.report.problems.extend(outbox::missing_columns(&config.relay).await);
            let unpublished = timeout(HOSTS_WITHIN, Box::pin(first_start::remark(&config.relay))).await;
            let late = |_| Some("the unpublished rows of the outbox were not counted in time".into());
            if matches!(unpublished, Ok(Some(_)))
                && let Ok(Some(recent)) = timeout(HOSTS_WITHIN, Box::pin(first_start::problem(&config.relay))).await
            {
                relay.report.problems.push(recent);
            } else {
                relay.report.remarks.extend(unpublished.unwrap_or_else(late));
            }
        }
        // All other problems follow from this one, and their hints would start the parts in a copy.
        if let Some(objection) = objection {
            let Fault { message, code, advice: hint, .. } = &objection;
            let problem = Problem::new(Part::Outbox, "", Condition::Stuck, "refused", format!("{message} [{code}]"));
            relay.report.problems = vec![Problem { hint: hint.clone(), ..problem }];
            if !relay.faults.is_empty() {
                relay.faults = vec![objection];
            }
        }
        relay.report.failures = Box::pin(failures(config, &relay.report.problems)).await;
        relay.report.given_up = given_up;
        relay.report.remarks.extend(unread_notes);
        relay.report.remarks.extend(consumers.iter().filter_map(remark_on_consumer));
        relay.report.answer = match relay.report.answer {
            Answer::Relay(said) => {
                relay.report.remarks.extend(ways_out_of_serial(&config.relay, &said));
                // A process does not store what the database has anyway.
                let said = if config.relay.has_own_broker { said.with("consumers", &consumers) } else { *said };
                Answer::Relay(Box::new(said.with_counts_of(&consumers)))
            }
            answer => answer,
        };
        Ok(relay)
    })
}

/// Says how a relay gets its rate back that has fallen back to the mode `serial`. The built-in server has no other
/// publisher than a replay, and needs the journal.
pub(crate) fn ways_out_of_serial(relay: &RelayOptions, said: &RunningRelay) -> Option<Hint> {
    let (stream, mode) = (&said.details.nats.stream, said.details.sink.mode.as_deref());
    let has_fallen_back = mode == Some("serial") && relay.lane.mode == ModeChoice::Auto && !relay.lane.shared;
    (has_fallen_back && !relay.has_own_broker).then(|| {
        Hint::from(format!(
            "the relay sends one message at a time, because another publisher or a replay has written to stream \
             {stream:?}; if that is too slow, set allow_batched on the stream (nats-server 2.14 or later), or set \
             publisher.mode = \"lanes\", which keeps only the order of each aggregate, and has no journal"
        ))
    })
}

/// Finds slots without a reader, and rows that the slot does not show. Other problems say if the database is away.
async fn problems_of_slot(relay: &RelayOptions) -> Vec<Problem> {
    let Ok(Ok(risks)) = timeout(HOSTS_WITHIN, risks::read(&relay.source)).await else { return Vec::new() };
    let problem = |check: Check| {
        let (condition, what, hint) = match check.finding {
            Finding::Good(_) => return None,
            Finding::Warning { message, .. } => (Condition::Attention, message, check.advice),
            Finding::Fault(fault) => (Condition::Stuck, fault.message, fault.advice),
        };
        Some(Problem { hint, ..Problem::new(Part::Outbox, "", condition, "not read", what) })
    };
    risks.problems.into_iter().chain(risks.left_over).filter_map(problem).collect()
}

/// The problems have no errors, because the page shows them without a token.
async fn failures(config: &Config, problems: &[Problem]) -> Vec<Failures> {
    let (mut lister, mut all) = (Lister::new(config), Vec::new());
    for Problem { name, database, state, .. } in problems {
        let (database, kind) = match (database, *state) {
            (Some(database), DEAD_LETTERS) => (database, Kind::Dead),
            (Some(database), RETRYING) => (database, Kind::Failing),
            _ => continue,
        };
        if let Ok(Some(failed)) = timeout(NOTES_WITHIN, lister.list(database, name, kind)).await {
            all.push(Failures { consumer: name.clone(), database: database.clone(), state, failed });
        }
    }
    all
}

/// Returns the notes about given-up events, and why some could not be read.
async fn all_given_up(config: &Config) -> (Vec<GivenUp>, Vec<Hint>) {
    let databases = Consumers::new(config, None).databases;
    let mut places = Vec::from([Part::Relay, Part::Webhooks].map(|part| (&config.relay.source.connect, part)));
    for database in &databases {
        places.push((database, Part::Consumer));
    }
    let mut readings = Vec::new();
    for &(database, part) in &places {
        readings.push(timeout(NOTES_WITHIN, given_up::read_of(database, part)));
    }
    let (mut all, mut unread) = (Vec::new(), Vec::new());
    for (read, (database, _)) in join_all(readings).await.into_iter().zip(places) {
        let unknown = |why: Hint| hint!("given-up events of {} may not be listed: {}", database_name(database), why);
        match read {
            Ok(Ok(notes)) => all.extend(notes),
            Ok(Err(fault)) => unread.push(unknown(why_unread(&fault))),
            Err(_) => unread.push(unknown(format!("no answer within {} s", NOTES_WITHIN.as_secs()).into())),
        }
    }
    unread.dedup();
    (all, unread)
}

/// Asks the running relay, or both servers if no relay answers. It ends like `waljet run` if the relay has a gap.
pub fn relay_status(config: &Config) -> Operation<'_, Status> {
    Box::pin(async move {
        let why = match running_relay::status(config).await {
            Ok((relay, from)) => {
                let letters = &relay.details.dead_letter_store;
                let of_companions = relay.details.parts.iter().filter_map(overview::of_companion);
                let mut problems = Vec::from_iter(relay.details.holes.as_ref().map(overview::of_holes));
                let has_gap = !problems.is_empty();
                problems
                    .extend(overview::of_dead_letters(letters.dead, letters.parked).into_iter().chain(of_companions));
                problems.extend(relay.clean_up_fault().map(outbox::failed_clean_up));
                let answer = Answer::Relay(Box::new(relay));
                let outcome = Outcome::of(Status::of_relay(from, answer, problems));
                return Ok(if has_gap { Outcome { exit: Exit::Gap, ..outcome } } else { outcome });
            }
            Err(why) if config.servers.is_store_elsewhere => return Ok(Box::pin(without_serve(config, &why)).await),
            Err(why) => why,
        };
        let (FromServers { answer, without_relay, faults }, obstacle, gap, loss, stored, holes) = tokio::join!(
            ask_servers(&config.relay, stream_state(&config.relay)),
            obstacle(&config.relay),
            gap::pending(&config.relay),
            gap::stream_loss(&config.relay),
            checkpoint::load(&config.relay),
            journal::holes(&config.relay)
        );
        // Only the checkpoint shows that a slot has ever existed. The relay may poll, or the stream may be another one's.
        let is_checkpoint_hidden = stored.as_ref().is_err_and(|fault| fault.remedy == Remedy::Grant);
        let gap = gap.filter(|gap| !(is_checkpoint_hidden && gap.code == SLOT_MISSING));
        let mut problems = Vec::from_iter(gap.or(loss).map(gap_problem));
        problems.extend(holes.iter().flatten().map(overview::of_holes));
        let has_gap = !problems.is_empty();
        let ready = (obstacle.is_some() || without_relay.is_some()).then_some(false);
        // A relay would only stop at the gap again, so its start is no advice yet.
        let first = obstacle.or(without_relay.filter(|_| !has_gap));
        // While a repair waits, the gap's advice to begin one cannot be followed.
        problems.splice(0..0, first);
        if faults.is_empty() {
            problems.extend(outbox::open_dead_letters(&config.relay).await);
        }
        let is_new = matches!(stored, Ok(None)) && faults.iter().any(|fault| fault.code == UNREACHABLE);
        let new = is_new.then_some("no relay has a checkpoint here yet; waljet serve starts a NATS server of its own");
        let unread = stored.err().into_iter().chain(holes.err());
        for Fault { message, advice: hint, .. } in unread.filter(|fault| fault.remedy == Remedy::Grant) {
            let what = format!("gaps cannot be seen: {message}");
            problems.push(Problem { hint, ..Problem::new(Part::Relay, "", Condition::Unknown, "not seen", what) });
        }
        let status = Status { ready, ..Status::of_relay(format!("the servers, since {why}"), answer, problems) };
        let outcome = Outcome::of(status).remarks(new).missing(faults);
        Ok(if has_gap { Outcome { exit: Exit::Gap, ..outcome } } else { outcome })
    })
}

/// Reports what the database knows while no process of `waljet serve` gives its state. That is always a failure.
async fn without_serve(config: &Config, why: &str) -> Outcome<Status> {
    let FromServers { answer, mut faults, .. } = ask_servers(&config.relay, kept_state(config)).await;
    let stopped = served::without_state(why);
    let mut problems = vec![Problem {
        hint: stopped.advice.clone(),
        ..Problem::new(Part::Relay, "", Condition::Stuck, "not running", why)
    }];
    problems.extend(obstacle(&config.relay).await);
    if faults.is_empty() {
        problems.extend(outbox::open_dead_letters(&config.relay).await);
    }
    faults.push(stopped);
    let status = Status { ready: Some(false), ..Status::of_relay("the database".to_owned(), answer, problems) };
    Outcome::of(status).missing(faults)
}

/// Describes the stream with which the next built-in NATS server begins.
async fn kept_state(config: &Config) -> Result<StreamState, Fault> {
    let name = config.relay.stream.stream.clone();
    let stream = Streams::new(config).open(&name, ">").await?;
    let last_sequence = stream.bounds.last;
    let last = stream.next_id(last_sequence).await?;
    let last_position = last.and_then(|last| last.headers.get(POSITION).map(str::to_owned));
    Ok(StreamState { name, last_sequence, last_position, server: "built-in".to_owned(), server_version: String::new() })
}

/// What the servers say while no relay answers.
struct FromServers {
    answer: Answer,
    /// Set if the slot or the lease shows that no relay works. A silent admin endpoint does not prove that.
    without_relay: Option<Problem>,
    /// Why a part of the answer is missing.
    faults: Vec<Fault>,
}

async fn ask_servers(relay: &RelayOptions, stream: impl Future<Output = Result<StreamState, Fault>>) -> FromServers {
    let mut faults = Vec::new();
    if relay.polls() {
        let (checkpoint, stream) = tokio::join!(Box::pin(polled_checkpoint(relay)), stream);
        let checkpoint = checkpoint.map_err(|fault| faults.push(fault)).ok();
        let stream = stream.map_err(|fault| faults.push(fault)).ok();
        let is_unowned = checkpoint.as_ref().is_some_and(|checkpoint| !checkpoint.owned);
        let without_relay = is_unowned.then(|| not_running("no relay has the lease for polling"));
        FromServers { answer: Answer::Polled { polling: true, slot: (), checkpoint, stream }, without_relay, faults }
    } else {
        let (slot, stream) = tokio::join!(slot::show(&relay.source.connect, &relay.source.slot), stream);
        let without_relay = slot.as_ref().ok().and_then(|slot| unread_slot(relay, slot.as_ref()));
        let slot = slot.map_err(|fault| faults.push(fault)).ok().flatten().map(Box::new);
        let stream = stream.map_err(|fault| faults.push(fault)).ok();
        FromServers { answer: Answer::Replicated { slot, stream }, without_relay, faults }
    }
}

/// Names the session for which each relay has to wait. Other faults say if the database is away.
async fn obstacle(relay: &RelayOptions) -> Option<Problem> {
    let Fault { message, advice: hint, .. } = CatchUpLock::obstacle(&relay.source).await.ok()??;
    Some(Problem { hint, ..Problem::new(Part::Relay, "", Condition::Attention, "waiting", message) })
}

fn unread_slot(relay: &RelayOptions, slot: Option<&SlotState>) -> Option<Problem> {
    let (name, database) = (&relay.source.slot, relay.source.connect.dbname());
    match slot {
        Some(slot) => slot.active_pid.is_none().then(|| not_running(&format!("no relay reads slot {name:?}"))),
        None => Some(not_running(&format!("database {database:?} has no slot {name:?}")).hint(command("check"))),
    }
}

fn not_running(what: &str) -> Problem {
    let hint = hint!("start it: {}; if it runs, its log says what it does or waits for", Remedy::StartRelay);
    Problem::new(Part::Relay, "", Condition::Stuck, "not running", what).hint(hint)
}

fn gap_problem(fault: Fault) -> Problem {
    let what = format!("events may be missing: {} [{}]", fault.summary(), fault.code);
    Problem { hint: fault.advice, ..Problem::new(Part::Relay, "", Condition::Stuck, "gap", what) }
}

/// Asks the running relay the question of a path such as `/livez`, and reports the text of its answer.
pub fn probe(config: &Config, path: String) -> Operation<'_, String> {
    Box::pin(async move {
        let (yes, text) = running_relay::probe(config, &path).await.unwrap_or_else(|why| (false, why + "\n"));
        Ok(Outcome::of(text).shows_fault(!yes))
    })
}

/// Asks the process of a container whether it responds, and reports the text of its answer.
pub fn probe_container(values: &Effective) -> Operation<'_, String> {
    Box::pin(async move {
        let (yes, text) = running_relay::probe_container(values).await.unwrap_or_else(|why| (false, why + "\n"));
        Ok(Outcome::of(text).shows_fault(!yes))
    })
}

async fn polled_checkpoint(relay: &RelayOptions) -> Result<PolledCheckpoint, Fault> {
    let database = PolledDatabase::new(relay.source.clone());
    let stored = database.load().await?;
    Ok(PolledCheckpoint {
        store: "postgres",
        confirmed_lsn: stored.as_ref().map(|stored| stored.confirmed.lsn.to_string()),
        gap: stored.and_then(|stored| stored.gap),
        owned: database.is_owned().await?,
    })
}

async fn stream_state(relay: &RelayOptions) -> Result<StreamState, Fault> {
    let (nats, name) = (&relay.nats, &relay.stream.stream);
    let client = waljet_jetstream::connect(nats).await?;
    let tail = waljet_jetstream::read_tail(&client, nats, name, &relay.stream.subject_space).await?;
    let server = client.server_info();
    Ok(StreamState {
        name: name.clone(),
        last_sequence: tail.sequence,
        last_position: tail.position.map(|position| position.to_string()),
        server: server.server_name,
        server_version: server.version,
    })
}
