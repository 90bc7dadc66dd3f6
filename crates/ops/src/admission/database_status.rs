//! Decides whether a database belongs to this installation (one deployment of waljet), is a copy, or belongs to another
//! installation. A process that mistook a copy for its own database would fire the original's timers and send its
//! webhooks, so each process asks at startup. Does no I/O.
//!
//! `waljet serve`, which runs all components in one process, records its name or database address in the database. A
//! copy inherits that record. So another name or address, or a restore from a dump, is a reason for *doubt*. The rules
//! are more lenient for `run`, `dispatch` and `deliver`, which must keep working after a failover. Without such a
//! record, only the checkpoints' system identifiers reveal a restored dump.

use waljet_postgres::installation::{ForeignCheckpoint, InstallationLocation};

/// The kind of process that wants to use a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applicant {
    /// `waljet serve`, which records its name or database address in the database.
    Serve,
    /// `waljet dev` and `waljet reset`, which need exclusive use of a database.
    Dev,
    /// `run`, `dispatch`, `deliver`, and the commands that prepare or inspect their database.
    Other,
}

/// The status of a database from the point of view of an [`Applicant`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DatabaseStatus {
    /// The database is not set up.
    New,
    /// Nothing suggests that the database belongs to another installation.
    Own,
    /// The database looks like a copy for the given reason, but a relay has run in it. A crash erases that evidence.
    OwnForNow(String),
    /// `waljet copy` has prepared the database. Rows from before that command belong to the original.
    DeclaredCopy {
        /// Whether the database still has to be set up.
        is_new: bool,
    },
    /// The database may be a copy for the given reason. An operator must confirm whether it is the original.
    MayBeCopy(String),
    /// The checkpoint of this slot was written in another cluster, so the database may be a restored dump.
    OfOtherCluster(String),
    /// A dump is being restored, so the contents of the tables are not reliable yet.
    BeingRestored,
    /// Another installation has used the database. The text describes the evidence.
    OfAnother(String),
}

/// The inputs of the decision, read from the database and the configuration.
#[derive(Clone, Debug, Default)]
pub(super) struct AdmissionFacts {
    /// The address of the database.
    pub(super) address: String,
    /// `serve.name`.
    pub(super) name: Option<String>,
    pub(super) is_set_up: bool,
    pub(super) is_declared_copy: bool,
    pub(super) is_being_restored: bool,
    /// What `waljet serve` has recorded in the database about where it ran, if anything.
    pub(super) serve_record: Option<InstallationLocation>,
    /// Whether no relay has run since PostgreSQL started.
    pub(super) is_unused_since_start: bool,
    /// A checkpoint that was written in another cluster, preferably that of the configured slot.
    pub(super) foreign_checkpoint: Option<ForeignCheckpoint>,
    /// Evidence that an installation other than `waljet dev` has used the database.
    pub(super) foreign_use: Option<String>,
}

impl DatabaseStatus {
    /// Classifies the database. For an applicant, the first matching rule below decides.
    pub(super) fn of(facts: &AdmissionFacts, applicant: Applicant) -> Self {
        // An unfinished restore blocks everyone, except `Applicant::Other` in a database where `waljet serve` has
        // recorded nothing. There, the relay, the dispatcher and the deliverer detect a restore with their own checks.
        if facts.is_being_restored && (applicant != Applicant::Other || facts.serve_record.is_some()) {
            return Self::BeingRestored;
        }
        let objection = match applicant {
            Applicant::Dev => facts.foreign_use.clone().map(Self::OfAnother),
            // `waljet run` has used this database. It accepts a new database address, because a failover must not
            // wait for an operator's confirmation.
            Applicant::Other if facts.serve_record.as_ref().is_some_and(|serve_record| serve_record.is_used_by_run) => {
                None
            }
            // Only `waljet serve` has ever needed `serve.name`, so its absence is no sign of a copy.
            Applicant::Other if facts.lacks_only_the_name() => None,
            // `has_had_relay` comes from PostgreSQL's statistics, which a file copy of a stopped server inherits. So
            // if no relay has run since PostgreSQL started, a different `serve.name` still counts as a sign of a copy.
            Applicant::Other if facts.name.is_some() && facts.is_unused_since_start => {
                facts.doubt().map(Self::MayBeCopy)
            }
            // A relay has run here, so a different address is tolerated: a migration or a shell often reaches the
            // original database by another one.
            Applicant::Other if facts.serve_record.as_ref().is_some_and(|serve_record| serve_record.has_had_relay) => {
                facts.doubt().map(Self::OwnForNow)
            }
            Applicant::Serve | Applicant::Other => facts.doubt().map(Self::MayBeCopy),
        };
        // The relay's diagnosis reports its own checkpoint as a gap. But `waljet serve` would keep its other components
        // running meanwhile, unless its record stops it.
        let is_first_serve = applicant == Applicant::Serve && facts.serve_record.is_none();
        let foreign = facts.foreign_checkpoint.as_ref().filter(|checkpoint| !checkpoint.is_own || is_first_serve);
        let objection = match objection {
            None | Some(Self::OwnForNow(_)) => {
                foreign.map(|checkpoint| Self::OfOtherCluster(checkpoint.slot.clone())).or(objection)
            }
            refusal => refusal,
        };
        objection.unwrap_or(match (facts.is_declared_copy, facts.is_set_up) {
            (true, is_set_up) => Self::DeclaredCopy { is_new: !is_set_up },
            (false, true) => Self::Own,
            (false, false) => Self::New,
        })
    }

    /// Returns whether the applicant has yet to set up the database.
    pub fn is_new(&self) -> bool {
        matches!(self, Self::New | Self::DeclaredCopy { is_new: true })
    }

    /// Returns whether `waljet copy` has prepared the database.
    pub fn is_declared_copy(&self) -> bool {
        matches!(self, Self::DeclaredCopy { .. })
    }
}

impl AdmissionFacts {
    /// Returns whether the only sign of a copy is that `serve.name` was recorded, but is not configured now.
    fn lacks_only_the_name(&self) -> bool {
        let serve_record =
            self.serve_record.as_ref().filter(|serve_record| serve_record.is_of_slot && !serve_record.is_restored);
        // The recorded value is either a `serve.name` or a database address. Only an address contains a slash.
        self.name.is_none()
            && serve_record.and_then(|serve_record| serve_record.name.as_ref()).is_some_and(|name| !name.contains('/'))
    }

    /// Returns why the database may be a copy, or `None` if nothing suggests that.
    pub(super) fn doubt(&self) -> Option<String> {
        let serve_record = self.serve_record.as_ref()?;
        let (before, now) = (serve_record.name.as_ref()?, self.name.as_ref().unwrap_or(&self.address));
        if serve_record.is_restored {
            return Some("it was restored from a dump".to_owned());
        }
        // A recorded value that equals the address means that `serve.name` is set for the first time, which is fine.
        (before != now && *before != self.address && !serve_record.is_confirmed)
            .then(|| format!("waljet serve has run as {before:?}, and would now run as {now:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_applicant_gets_the_standing_that_the_facts_allow() {
        let new = AdmissionFacts { address: "here/shop".to_owned(), ..AdmissionFacts::default() };
        let used = AdmissionFacts { is_set_up: true, foreign_use: Some("a checkpoint".to_owned()), ..new.clone() };
        let at = |name: &str| InstallationLocation { name: Some(name.to_owned()), ..InstallationLocation::default() };
        let served = |serve_record| AdmissionFacts { serve_record: Some(serve_record), ..used.clone() };
        let named = |serve_record| AdmissionFacts { name: Some("production".to_owned()), ..served(serve_record) };
        let declared = InstallationLocation { is_restored: true, ..InstallationLocation::default() };
        let worked = |name| InstallationLocation { has_had_relay: true, ..at(name) };
        let confirmed = InstallationLocation { is_confirmed: true, ..at("old/shop") };
        let restarted = |facts| AdmissionFacts { is_unused_since_start: true, ..facts };
        // Each case has the facts, and the expected status for `Serve`, `Other` and `Dev`, in that order.
        for (facts, expected) in [
            (new.clone(), ["New"; 3]),
            (used.clone(), ["Own", "Own", "OfAnother"]),
            (named(at("here/shop")), ["Own", "Own", "OfAnother"]),
            (named(at("production")), ["Own", "Own", "OfAnother"]),
            (served(at("production")), ["MayBeCopy", "MayBeCopy", "OfAnother"]),
            (served(worked("pooler/shop")), ["MayBeCopy", "OwnForNow", "OfAnother"]),
            (restarted(served(worked("pooler/shop"))), ["MayBeCopy", "OwnForNow", "OfAnother"]),
            (restarted(named(worked("production"))), ["Own", "Own", "OfAnother"]),
            (restarted(named(worked("other"))), ["MayBeCopy", "MayBeCopy", "OfAnother"]),
            (
                served(InstallationLocation { is_used_by_run: true, ..at("old/shop") }),
                ["MayBeCopy", "Own", "OfAnother"],
            ),
            (served(InstallationLocation { is_of_slot: true, ..at("production") }), ["MayBeCopy", "Own", "OfAnother"]),
            (
                served(InstallationLocation { is_of_slot: true, ..at("old/shop") }),
                ["MayBeCopy", "MayBeCopy", "OfAnother"],
            ),
            (served(confirmed.clone()), ["Own", "Own", "OfAnother"]),
            (served(InstallationLocation { is_restored: true, ..confirmed }), ["MayBeCopy", "MayBeCopy", "OfAnother"]),
            (
                named(InstallationLocation { is_restored: true, ..at("production") }),
                ["MayBeCopy", "MayBeCopy", "OfAnother"],
            ),
            (AdmissionFacts { is_declared_copy: true, foreign_use: None, ..served(declared) }, ["DeclaredCopy"; 3]),
            (AdmissionFacts { is_being_restored: true, ..served(at("here/shop")) }, ["BeingRestored"; 3]),
            (AdmissionFacts { is_being_restored: true, ..new }, ["BeingRestored", "New", "BeingRestored"]),
        ] {
            for (applicant, expected) in [Applicant::Serve, Applicant::Other, Applicant::Dev].into_iter().zip(expected)
            {
                let found = format!("{:?}", DatabaseStatus::of(&facts, applicant));
                assert_eq!(found.split(['(', ' ']).next(), Some(expected), "{applicant:?} gets {found} for {facts:?}");
            }
        }
    }
}
