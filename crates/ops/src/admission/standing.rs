//! Decides whose a database is. These rules read nothing.

use waljet_postgres::installation::Place;

/// Who wants to use a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applicant {
    /// `waljet serve`, which notes where it runs.
    Serve,
    /// `waljet dev` and `waljet reset`, which need a database for themselves.
    Dev,
    /// `run`, `dispatch`, `deliver`, and the commands that prepare or inspect their database.
    Other,
}

/// What a database is to an applicant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It is not set up.
    New,
    /// Nothing suggests that it is another installation's.
    Own,
    /// It would be a possible copy for this reason, but a relay has worked in it. A crash removes that evidence.
    OwnForNow(String),
    /// `waljet copy` has prepared it. The rows from before are the original's.
    DeclaredCopy {
        /// Whether it is not set up.
        is_new: bool,
    },
    /// For this reason, a person has to say whether it is the original.
    MayBeCopy(String),
    /// A dump is being loaded, so its tables say nothing yet.
    BeingRestored,
    /// Another installation has left this trace in it.
    OfAnother(String),
}

/// What the database and the configuration say.
#[derive(Clone, Debug, Default)]
pub(super) struct Facts {
    /// The address of the database.
    pub(super) address: String,
    /// `serve.name`.
    pub(super) name: Option<String>,
    pub(super) is_set_up: bool,
    pub(super) is_declared_copy: bool,
    pub(super) is_being_restored: bool,
    pub(super) place: Option<Place>,
    /// Whether no relay has worked since the server has started.
    pub(super) is_unused_since_start: bool,
    /// What an installation other than `waljet dev` has left.
    pub(super) trace: Option<String>,
}

impl Standing {
    pub(super) fn of(facts: &Facts, applicant: Applicant) -> Self {
        // Without a note of `waljet serve`, the parts rely on their own proofs of history.
        if facts.is_being_restored && (applicant != Applicant::Other || facts.place.is_some()) {
            return Self::BeingRestored;
        }
        let objection = match applicant {
            Applicant::Dev => facts.trace.clone().map(Self::OfAnother),
            // `waljet run` has always followed its database to any address, and must not ask during an outage.
            Applicant::Other if facts.place.as_ref().is_some_and(|place| place.is_used_by_run) => None,
            // Only `waljet serve` has ever needed `serve.name`, so its absence is no sign of a copy.
            Applicant::Other if facts.lacks_only_the_name() => None,
            // The files of a stopped server have its statistics, so these do not outweigh a name that the user has set.
            Applicant::Other if facts.name.is_some() && facts.is_unused_since_start => {
                facts.doubt().map(Self::MayBeCopy)
            }
            // A migration or a shell often reaches the original by another address.
            Applicant::Other if facts.place.as_ref().is_some_and(|place| place.has_had_relay) => {
                facts.doubt().map(Self::OwnForNow)
            }
            Applicant::Serve | Applicant::Other => facts.doubt().map(Self::MayBeCopy),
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

impl Facts {
    fn lacks_only_the_name(&self) -> bool {
        let place = self.place.as_ref().filter(|place| place.is_of_slot && !place.is_restored);
        // An address has a slash before the name of its database.
        self.name.is_none() && place.and_then(|place| place.name.as_ref()).is_some_and(|name| !name.contains('/'))
    }

    /// Returns why the database may be a copy.
    pub(super) fn doubt(&self) -> Option<String> {
        let place = self.place.as_ref()?;
        let (before, now) = (place.name.as_ref()?, self.name.as_ref().unwrap_or(&self.address));
        if place.is_restored {
            return Some("it was restored from a dump".to_owned());
        }
        // An installation may get its first name without further ado.
        (before != now && *before != self.address && !place.is_confirmed)
            .then(|| format!("waljet serve has run as {before:?}, and would now run as {now:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_applicant_gets_the_standing_that_the_facts_allow() {
        let new = Facts { address: "here/shop".to_owned(), ..Facts::default() };
        let used = Facts { is_set_up: true, trace: Some("a checkpoint".to_owned()), ..new.clone() };
        let at = |name: &str| Place { name: Some(name.to_owned()), ..Place::default() };
        let served = |place| Facts { place: Some(place), ..used.clone() };
        let named = |place| Facts { name: Some("production".to_owned()), ..served(place) };
        let declared = Place { is_restored: true, ..Place::default() };
        let worked = |name| Place { has_had_relay: true, ..at(name) };
        let confirmed = Place { is_confirmed: true, ..at("old/shop") };
        let restarted = |facts| Facts { is_unused_since_start: true, ..facts };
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
            (served(Place { is_used_by_run: true, ..at("old/shop") }), ["MayBeCopy", "Own", "OfAnother"]),
            (served(Place { is_of_slot: true, ..at("production") }), ["MayBeCopy", "Own", "OfAnother"]),
            (served(Place { is_of_slot: true, ..at("old/shop") }), ["MayBeCopy", "MayBeCopy", "OfAnother"]),
            (served(confirmed.clone()), ["Own", "Own", "OfAnother"]),
            (served(Place { is_restored: true, ..confirmed }), ["MayBeCopy", "MayBeCopy", "OfAnother"]),
            (named(Place { is_restored: true, ..at("production") }), ["MayBeCopy", "MayBeCopy", "OfAnother"]),
            (Facts { is_declared_copy: true, trace: None, ..served(declared) }, ["DeclaredCopy"; 3]),
            (Facts { is_being_restored: true, ..served(at("here/shop")) }, ["BeingRestored"; 3]),
            (Facts { is_being_restored: true, ..new }, ["BeingRestored", "New", "BeingRestored"]),
        ] {
            for (applicant, expected) in [Applicant::Serve, Applicant::Other, Applicant::Dev].into_iter().zip(expected)
            {
                let found = format!("{:?}", Standing::of(&facts, applicant));
                assert_eq!(found.split(['(', ' ']).next(), Some(expected), "{applicant:?} gets {found} for {facts:?}");
            }
        }
    }
}
