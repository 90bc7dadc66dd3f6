//! Preflight checks of PostgreSQL and NATS. `waljet check` prints them, and `waljet run` runs them before it starts.
//!
//! They cover both servers and the stores of the checkpoint (the relay's saved position) and of the dead letters.
//! Afterwards, hints are corrected in the light of all findings: a missing slot, for example, may need `init`, or may
//! be a gap (a possible loss of events).

use waljet_fault::{Action, Check, Code, Fault, Finding, Hint, Remedy, hint};
use waljet_jetstream::error::STREAM_MISSING;
use waljet_pipeline::diagnosis::{Authority, Diagnosis, Flags, Step, Verdict, diagnose, plan};
use waljet_pipeline::error::{CHECKPOINT_MISSING, DEAD_LETTERS_MISSING, SAME_ID, SLOT_ACTIVE, SLOT_INVALIDATED};
use waljet_postgres::error::{PRIVILEGE, PUBLICATION_MISSING, SCHEMA_OLDER, SLOT_MISSING, TABLE_MISSING};
use waljet_postgres::time_zone::due_time_faults;
use waljet_postgres::{CLEAN_UP, SCHEMA_CHECK, SharedConnection, SharedControlConnection, TableName, check_clean_up};

use crate::checkpoint::RelayCheckpointStore;
use crate::dead_letters::RelayDeadLetters;
use crate::error::SECOND_RELAY;
use crate::observe::{Depth, add_restoration, observe};
use crate::retention::cleans_up;
use crate::{Call, CheckpointStore, DeadLetterStore, RelayOptions};
use crate::{coverage, existing_slot, journal, second_relay};

/// The codes for missing objects that `waljet init` creates.
const MADE_BY_INIT: [Code; 6] =
    [SLOT_MISSING, TABLE_MISSING, PUBLICATION_MISSING, STREAM_MISSING, CHECKPOINT_MISSING, DEAD_LETTERS_MISSING];

/// What the checks of both servers found.
#[derive(Debug)]
pub struct Preflight {
    /// The checks of the database.
    pub postgres: Vec<Check>,
    /// The checks of NATS.
    pub nats: Vec<Check>,
    /// The checks of webhooks, which a relay does not make.
    pub deliver: Vec<Check>,
    /// Faults for `check` that are only warnings for `run`, because the relay works until the problem really occurs.
    /// Each has its index in `postgres`.
    strict: Vec<(usize, Check)>,
}

impl Preflight {
    /// Checks both servers at the same time. The connection to the database is left in `control`.
    pub fn make<'a>(config: &'a RelayOptions, control: &'a SharedControlConnection) -> Call<'a, Self> {
        Box::pin(async move {
            let postgres = waljet_postgres::check_with(&config.source, control, |shared| in_database(config, shared));
            let nats = waljet_jetstream::check(&config.nats, &config.stream, config.lane);
            let in_broker = async {
                let (checkpoint, letters) = check_stores(config, ServerKind::Nats, control).await;
                checkpoint.into_iter().chain(letters)
            };
            let tables: Vec<TableName> = config.tables().map(|(_, name)| name.clone()).collect();
            let clean_up = check_clean_up(&config.source.connect, None, &tables, cleans_up(config));
            let (mut postgres, mut nats, in_broker, clean_up) =
                tokio::join!(Box::pin(postgres), nats, Box::pin(in_broker), clean_up);
            // The other checks of the database expect the current tables, so their results would mislead.
            if postgres.iter().any(is_outdated_relay) {
                postgres.retain(is_outdated);
                return Self { postgres, nats, deliver: Vec::new(), strict: Vec::new() };
            }
            // If a server does not respond, its only check is the one that says so. Further checks would repeat that.
            let was_reached = |checks: &[Check]| checks.len() > 1;
            if was_reached(&nats) {
                nats.extend(in_broker);
            }
            if was_reached(&postgres) {
                postgres.extend(clean_up);
                postgres.extend(coverage::faults(config, &config.source.changes).map(|(_, fault)| {
                    let what = format!("{} [{}]", fault.message, fault.code);
                    Check::warning("outbox tables", what, fault.advice.unwrap_or_default())
                }));
                let faults = Box::pin(due_time_faults(&config.source.connect, &Vec::from_iter(config.tables()))).await;
                postgres.extend(faults.into_iter().map(|fault| Check::fault("due time", fault)));
            }
            // Users cannot change the built-in server's settings, so warnings about them are useless.
            nats.retain(|check| !config.has_own_broker || !matches!(check.finding, Finding::Warning { .. }));
            existing_slot::correct_advice(config, &mut postgres).await;
            hint_at_init(&mut postgres);
            Box::pin(explain_missing(config, &mut postgres, &mut nats)).await;
            let strict = downgrade_to_warnings(&mut postgres);
            Self { postgres, nats, deliver: Vec::new(), strict }
        })
    }

    /// Adds the gaps that a relay would find when it starts, for `waljet check`. Also turns the warnings in `strict`
    /// back into faults, so no check may have been added or removed yet.
    pub async fn add_diagnosis(&mut self, config: &RelayOptions) {
        for (index, check) in self.strict.drain(..) {
            self.postgres[index] = check;
        }
        let mut facts = observe(config, Depth::Losses).await;
        if diagnose(&facts).stream.fault().is_some() {
            Box::pin(add_restoration(config, &mut facts)).await;
        }
        // A relay that has the slot checks this itself.
        if let Some(fault) = facts.lacks_last_event.fault().filter(|fault| fault.code != SLOT_ACTIVE) {
            let what = format!("a restore of the database cannot be ruled out: {}", fault.summary());
            self.postgres.push(Check::warning("gap", what, hint!("a relay checks this: {}", Remedy::StartRelay)));
        }
        let diagnosis = diagnose(&facts);
        let authority = if config.catches_up { Authority::Setting } else { Authority::Nobody };
        let steps = plan(&diagnosis, Flags { authority, ..Flags::default() }).steps;
        let is_refilled = diagnosis.restoration.is_some() && steps == [Step::Refill];
        let Diagnosis { database, source, stream, .. } = diagnosis;
        for gap in [source, database].into_iter().filter_map(Verdict::into_fault) {
            if find_fault(&mut self.postgres, &[gap.code]).is_none() {
                self.postgres.push(Check::fault("gap", gap));
            }
        }
        self.nats.extend(stream.into_fault().map(|gap| match is_refilled {
            true => {
                let hint = hint!("the relay restores the lost messages by itself: {}", Remedy::StartRelay);
                Check::warning("stream events", format!("{} [{}]", gap.message, gap.code), hint)
            }
            false => Check::fault("stream events", gap),
        }));
    }

    /// Returns all checks, each with the name of its server.
    pub fn checks(&self) -> impl Iterator<Item = (&'static str, &Check)> {
        let postgres = self.postgres.iter().map(|check| ("postgres", check));
        postgres
            .chain(self.nats.iter().map(|check| ("nats", check)))
            .chain(self.deliver.iter().map(|check| ("deliver", check)))
    }

    /// Returns whether any check found a fault.
    pub fn has_fault(&self) -> bool {
        self.checks().any(|(_, check)| matches!(check.finding, Finding::Fault(_)))
    }

    /// Returns whether the relay's tables need an upgrade, before which nothing else in the database can be checked.
    pub fn needs_upgrade(&self) -> bool {
        self.postgres.iter().any(is_outdated_relay)
    }

    /// Returns whether an outbox table does not exist.
    pub fn lacks_table(&self) -> bool {
        self.postgres.iter().any(|check| matches!(&check.finding, Finding::Fault(fault) if fault.code == TABLE_MISSING))
    }

    /// Returns whether another relay publishes the same table to the same stream.
    pub fn is_second_relay(&self) -> bool {
        self.postgres.iter().any(|check| matches!(&check.finding, Finding::Fault(fault) if fault.code == SECOND_RELAY))
    }

    /// Returns the faults: first those that stop the start, then those that may be temporary.
    pub(crate) fn into_faults(self) -> (Vec<Fault>, Vec<Fault>) {
        // What a second relay lacks, such as its slot, is no gap, and must not start a repair.
        let is_second_relay = self.is_second_relay();
        let faults = self.postgres.into_iter().chain(self.nats).filter_map(|check| match check.finding {
            Finding::Fault(fault) if !is_second_relay || fault.code == SECOND_RELAY => Some(fault),
            _ => None,
        });
        faults.partition(|fault| fault.action != Action::Retry)
    }

    /// Summarizes the faults and names the command to run next. `runs` is whether a relay is running.
    /// `command` builds the command line of `init`, `check` or `run` for the parts that were checked.
    pub fn summary(&self, runs: bool, command: impl Fn(&str) -> Hint) -> Hint {
        let (mut faults, mut made_by_init, mut warnings, mut needs_init_for_warning) = (0, 0, 0, false);
        for (_, check) in self.checks() {
            match &check.finding {
                Finding::Good(_) => {}
                Finding::Warning { .. } => {
                    warnings += 1;
                    needs_init_for_warning |= check.remedy == Remedy::Init;
                }
                Finding::Fault(fault) => {
                    faults += 1;
                    // If events may be missing, creating a new slot would only hide the loss.
                    let is_lost = fault.action == Action::Gap || fault.remedy == Remedy::CatchUp;
                    // A plain `init` does not reach the separate database that the dispatcher's check reports.
                    let is_upgraded = is_outdated(check) && check.name.starts_with(SCHEMA_CHECK);
                    made_by_init += usize::from(MADE_BY_INIT.contains(&fault.code) && !is_lost || is_upgraded);
                }
            }
        }
        let count = |count: usize, what: &str| match count {
            0 => format!("no {what}s"),
            1 => format!("1 {what}"),
            _ => format!("{count} {what}s"),
        };
        let next = match faults {
            0 if needs_init_for_warning => command("init"),
            0 if runs => hint::command("status"),
            0 => command("run"),
            _ if made_by_init == faults => command("init"),
            _ => hint!("do what the hints say, then type: {}", command("check")),
        };
        hint!("\n{}, {}; next: {}\n", count(faults, "fault"), count(warnings, "warning"), next)
    }
}

fn is_outdated(check: &Check) -> bool {
    matches!(&check.finding, Finding::Fault(fault) if fault.code == SCHEMA_OLDER)
}

fn is_outdated_relay(check: &Check) -> bool {
    check.name == SCHEMA_CHECK && is_outdated(check)
}

/// Tells a slot, a checkpoint or a stream that was lost from one that never existed, and corrects its fault.
async fn explain_missing(config: &RelayOptions, postgres: &mut [Check], nats: &mut [Check]) {
    let position: &[_] = if config.polls() { &[CHECKPOINT_MISSING] } else { &[SLOT_MISSING, SLOT_INVALIDATED] };
    // With polling, a fault with a cause means that the tables are not set up for it yet.
    let position = find_fault(postgres, position).filter(|fault| !config.polls() || fault.cause.is_none());
    let stream = find_fault(nats, &[STREAM_MISSING]);
    if position.is_none() && stream.is_none() {
        return;
    }
    let diagnosis = diagnose(&observe(config, Depth::Positions).await);
    if let Some((fault, gap)) =
        position.zip(diagnosis.source.into_fault()).filter(|(fault, gap)| fault.code == gap.code)
    {
        *fault = gap;
    }
    match (stream, diagnosis.stream) {
        (Some(fault), Verdict::StreamMissing) => {
            fault.set_advice(Some(hint!(
                "the stream existed before, so check nats.url; if NATS has lost it, this shows how to rebuild it: {}",
                hint::command("repair")
            )));
            fault.remedy = Remedy::CatchUp;
        }
        (Some(fault), Verdict::NotSetUp) => fault.set_advice(Some(Remedy::Init.into())),
        _ => {}
    }
}

fn find_fault<'a>(checks: &'a mut [Check], codes: &[Code]) -> Option<&'a mut Fault> {
    checks.iter_mut().find_map(|check| match &mut check.finding {
        Finding::Fault(fault) if codes.contains(&fault.code) => Some(fault),
        _ => None,
    })
}

/// Checks the stores that are in the database, and looks for a second relay, over the `shared` connection.
async fn in_database(config: &RelayOptions, shared: SharedControlConnection) -> Vec<Check> {
    let ((checkpoint, letters), journal, second) = tokio::join!(
        Box::pin(check_stores(config, ServerKind::Database, &shared)),
        Box::pin(journal::check_access(config, Some(SharedConnection::Control(shared.clone())))),
        second_relay::find(config, &shared),
    );
    // The journal's tables are created and granted together with the checkpoint's. If the checkpoint's check has
    // failed, the journal's would report the same cause again.
    let journal = journal.filter(|_| matches!(checkpoint, Some(Check { finding: Finding::Good(_), .. })));
    let second = second.map(|fault| Check::fault("other relays", fault));
    [checkpoint, letters, journal, second].into_iter().flatten().collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ServerKind {
    Database,
    Nats,
}

/// Returns the checks of the checkpoint store and of the dead-letter store. Each is `None` unless it is on `server`.
async fn check_stores(
    config: &RelayOptions,
    server: ServerKind,
    shared: &SharedControlConnection,
) -> (Option<Check>, Option<Check>) {
    let is_here = |is_in_broker: bool| is_in_broker == (server == ServerKind::Nats);
    let checkpoint = async {
        let store = RelayCheckpointStore::new(config, shared.clone());
        if is_here(config.checkpoint.store == CheckpointStore::Nats) { Some(store.check().await) } else { None }
    };
    let letters = async {
        let store = RelayDeadLetters::new(config);
        if is_here(config.dead_letter_store == DeadLetterStore::Nats) { store.check(shared).await } else { None }
    };
    tokio::join!(checkpoint, letters)
}

/// Changes the hint for a missing publication to `waljet init` if the table is missing too, since that creates both.
fn hint_at_init(checks: &mut [Check]) {
    let has_fault_code =
        |check: &Check, code: Code| matches!(&check.finding, Finding::Fault(fault) if fault.code == code);
    if !checks.iter().any(|check| has_fault_code(check, TABLE_MISSING)) {
        return;
    }
    for check in checks {
        if let Finding::Fault(fault) = &mut check.finding
            && fault.code == PUBLICATION_MISSING
        {
            fault.set_advice(Some(Hint::from(Remedy::Init)));
        }
    }
}

/// Changes faults that do not prevent publishing into warnings, and returns the original faults. Ids can be unique
/// without a unique index, a relay that may not clean up can still publish, the outdated tables of another component
/// hold up only that component, and one tenant's privileges must not stop the others.
fn downgrade_to_warnings(checks: &mut [Check]) -> Vec<(usize, Check)> {
    let mut strict = Vec::new();
    for (index, check) in checks.iter_mut().enumerate() {
        if let Finding::Fault(fault) = &check.finding
            && check.name != waljet_postgres::COMMON_IDS
            && ([SAME_ID, SCHEMA_OLDER].contains(&fault.code)
                || check.name == CLEAN_UP && fault.code == PRIVILEGE
                || check.name == waljet_postgres::TENANT_DELETING)
        {
            let hint = fault.advice.clone().unwrap_or_default();
            let warning = Check::warning(check.name.clone(), fault.message.clone(), hint);
            strict.push((index, std::mem::replace(check, warning)));
        }
    }
    strict
}

#[cfg(test)]
mod tests {
    use waljet_fault::Code;

    use super::*;

    fn preflight() -> Preflight {
        let fault = |code, action, message: &str| Fault::acting(Code::halt(code), action, message).hint("fix it");
        Preflight {
            postgres: vec![
                Check::good("wal_level", "logical"),
                Check::warning("slot limit", "max_slot_wal_keep_size is not set", "ALTER SYSTEM ..."),
                Check::fault("slot", fault("slot-active", Action::Retry, "slot \"w\" is in use").cause("PID 12")),
            ],
            nats: vec![Check::fault("stream", fault("stream-sealed", Action::Halt, "stream \"O\" is sealed"))],
            deliver: Vec::new(),
            strict: Vec::new(),
        }
    }

    #[test]
    fn a_summary_names_the_one_command_to_type_next() {
        let of = |codes: &[Code], remedy: Option<Remedy>| {
            let postgres = codes.iter().map(|code| Check::fault("x", Fault::new(*code, "x"))).collect();
            let nats = remedy.map(|remedy| Check::warning("y", "y", "z").asking_for(remedy)).into_iter().collect();
            Preflight { postgres, nats, deliver: Vec::new(), strict: Vec::new() }
        };
        let command = |name: &str| hint!("waljet {name}");
        assert_eq!(of(&[], None).summary(false, command).plain(), "\nno faults, no warnings; next: waljet run\n");
        assert_eq!(
            of(&[], Some(Remedy::Other)).summary(true, command).plain(),
            "\nno faults, 1 warning; next: waljet status\n"
        );
        assert_eq!(
            of(&[], Some(Remedy::Init)).summary(false, command).plain(),
            "\nno faults, 1 warning; next: waljet init\n"
        );
        assert_eq!(
            of(&[SLOT_MISSING, STREAM_MISSING], None).summary(false, command).plain(),
            "\n2 faults, no warnings; next: waljet init\n"
        );
        let then = "\n2 faults, no warnings; next: do what the hints say, then type: waljet check\n";
        assert_eq!(of(&[SLOT_MISSING, PRIVILEGE], None).summary(false, command).plain(), then);
    }

    #[test]
    fn faults_that_may_heal_are_separated_from_those_that_end_a_start() {
        assert!(preflight().has_fault());
        let (ends, heals) = preflight().into_faults();
        let codes = |faults: Vec<Fault>| faults.into_iter().map(|fault| fault.code.name()).collect::<Vec<_>>();
        assert_eq!((codes(ends), codes(heals)), (vec!["stream-sealed"], vec!["slot-active"]));
    }

    #[test]
    fn ids_that_may_repeat_are_a_fault_to_check_and_keep_no_relay_from_starting() {
        let mut checks =
            vec![Check::good("a", "b"), Check::fault("ids", Fault::new(SAME_ID, "may repeat").hint("fix it"))];
        let strict = downgrade_to_warnings(&mut checks);
        assert!(matches!(&checks[1].finding, Finding::Warning { hint, .. } if hint == "fix it"));
        assert!(matches!(&strict[..], [(_, Check { finding: Finding::Fault(_), .. })]));
    }
}
