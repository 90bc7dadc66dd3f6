//! Enumerates the facts, and requires that exactly one row of a table describes each combination. The rows are written
//! without an order, so that they show where two rules would overlap.

use waljet_event::{History, Lsn, Position, Timestamp};
use waljet_fault::{Code, Fault};
use waljet_pipeline::diagnosis::{
    Authority, Cause, Diagnosis, Fact, Facts, Flags, HoleFacts, Restoration, ServerFacts, Settings, SlotFacts, Step,
    Verdict, check_resume, diagnose, plan,
};
use waljet_pipeline::error::SLOT_INVALIDATED;
use waljet_pipeline::poll::POLLED;
use waljet_pipeline::{Checkpoint, Confirmed, Identity, Resume, StoredEvent, StreamMark, StreamSample, Visible};

/// Declares one dimension of the facts, with the list of its values.
macro_rules! dimension {
    ($name:ident: $($value:ident),+) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        enum $name { $($value),+ }
        impl $name {
            const ALL: &[Self] = &[$(Self::$value),+];
        }
    };
}

dimension!(Slot: Polls, InPlace, Ahead, Invalidated, Missing, Misnamed, Hidden);
dimension!(Saved: Clean, Unused, WithGap, OtherPublication, Missing, Hidden);
dimension!(Server: Same, Behind, Promoted, PromotedEarlier, HistoryHidden, OtherCluster, Hidden);
dimension!(Stream: Same, Longer, BeyondWal, Foreign, Shorter, Recreated, ShortMirror, Renamed, Missing, Hidden);

#[derive(Clone, Copy, Debug)]
struct Case {
    slot: Slot,
    saved: Saved,
    server: Server,
    stream: Stream,
}

const FIRST: History = History { system_id: 1, timeline: 1 };
/// The checkpoint's position. Its last event is at 900, and a promoted server has left the timeline at 2000.
const CONFIRMED: Lsn = Lsn(1000);

fn hidden<T>() -> Fact<T> {
    Fact::Unreadable(Fault::new(Code::halt("hidden"), "permission denied"))
}

fn mark(stream: &str, created: &str, last: Option<(u64, u64, u64)>) -> StreamMark {
    let event = last.map(|(sequence, system_id, lsn)| StoredEvent {
        sequence,
        position: Position { history: History { system_id, ..FIRST }, commit_lsn: Lsn(lsn), ordinal: 0 },
    });
    StreamMark { stream: stream.into(), created: created.into(), last_sequence: last.map_or(0, |last| last.0), event }
}

impl Case {
    fn all() -> impl Iterator<Item = Self> {
        let pairs = Slot::ALL.iter().flat_map(|slot| Saved::ALL.iter().map(|saved| (*slot, *saved)));
        let triples = pairs.flat_map(|(slot, saved)| Server::ALL.iter().map(move |server| (slot, saved, *server)));
        let cases = triples.flat_map(|(slot, saved, server)| {
            Stream::ALL.iter().map(move |stream| Self { slot, saved, server, stream: *stream })
        });
        // Another slot is looked for only without a checkpoint.
        cases.filter(|case| case.slot != Slot::Misnamed || case.saved == Saved::Missing)
    }

    fn facts(self) -> Facts {
        let polls = self.slot == Slot::Polls;
        let known = mark("S", "then", Some((5, 1, 900)));
        let slot_at = |lsn| SlotFacts { confirmed: Some(Lsn(lsn)), invalidated: None };
        let invalidated = Some(Fault::new(SLOT_INVALIDATED, "invalidated"));
        let clean = Checkpoint {
            stream: Some(known.clone()),
            publication: Some(if polls { POLLED } else { "a" }.into()),
            visible: Some(Visible { snapshot: "5:5:".into(), after: CONFIRMED }),
            ..Checkpoint::new(Confirmed { history: FIRST, lsn: CONFIRMED }, Timestamp(0))
        };
        let server = |history, end, switch: Option<u64>| {
            let switch_points = switch.map(|lsn| vec![(1, Lsn(lsn))]);
            Fact::Known(ServerFacts { history, wal_end: (!polls).then_some(Lsn(end)), switch_points })
        };
        let promoted = History { timeline: 2, ..FIRST };
        let sample = |now, has_event: bool| {
            let found = known.event.filter(|_| has_event).map(|event| Some(event.position));
            Fact::Known(StreamSample { now, found, has_removed: false })
        };
        let stream = if matches!(self.stream, Stream::ShortMirror | Stream::Renamed) { "T" } else { "S" };
        Facts {
            settings: Settings {
                slot: "w".into(),
                stream: stream.into(),
                polls,
                in_database: true,
                ..Settings::default()
            },
            slot: match self.slot {
                Slot::Polls | Slot::Missing | Slot::Misnamed => Fact::Absent,
                Slot::InPlace => Fact::Known(slot_at(1000)),
                Slot::Ahead => Fact::Known(slot_at(2500)),
                Slot::Invalidated => Fact::Known(SlotFacts { invalidated, ..slot_at(1000) }),
                Slot::Hidden => hidden(),
            },
            publication: if polls { Fact::Absent } else { Fact::Known("a".into()) },
            checkpoint: match self.saved {
                Saved::Clean => Fact::Known(clean),
                Saved::Unused => Fact::Known(Checkpoint { stream: Some(mark("S", "then", None)), ..clean }),
                Saved::WithGap => Fact::Known(Checkpoint { gap: Some("x [stream-went-back]".into()), ..clean }),
                Saved::OtherPublication => Fact::Known(Checkpoint { publication: Some("b".into()), ..clean }),
                Saved::Missing => Fact::Absent,
                Saved::Hidden => hidden(),
            },
            other_slot: Ok((self.slot == Slot::Misnamed).then(|| "other".to_owned())).into(),
            stream: match self.stream {
                Stream::Same => sample(known.clone(), false),
                Stream::Longer => sample(mark("S", "then", Some((6, 1, 1500))), true),
                Stream::BeyondWal => sample(mark("S", "then", Some((6, 1, 5000))), true),
                Stream::Foreign => sample(mark("S", "then", Some((6, 9, 10))), true),
                Stream::Shorter => sample(mark("S", "then", Some((3, 1, 700))), false),
                Stream::Recreated => sample(mark("S", "now", None), false),
                Stream::ShortMirror => sample(mark("T", "now", Some((3, 1, 700))), false),
                Stream::Renamed => sample(mark("T", "now", None), false),
                Stream::Missing => Fact::Absent,
                Stream::Hidden => hidden(),
            },
            server: match self.server {
                Server::Same => server(FIRST, 3000, None),
                Server::Behind => server(FIRST, 950, None),
                Server::Promoted => server(promoted, 3000, Some(2000)),
                Server::PromotedEarlier => server(promoted, 3000, Some(950)),
                Server::HistoryHidden => server(promoted, 3000, None),
                Server::OtherCluster => server(History { system_id: 2, ..FIRST }, 3000, None),
                Server::Hidden => hidden(),
            },
            lacks_last_event: Fact::Known(self.stream == Stream::BeyondWal),
            ..Facts::default()
        }
    }

    fn has_checkpoint(self) -> bool {
        !matches!(self.saved, Saved::Missing | Saved::Hidden)
    }

    fn counts_messages(self) -> bool {
        self.has_checkpoint() && self.saved != Saved::Unused
    }

    fn has_events(self) -> bool {
        !matches!(self.stream, Stream::Recreated | Stream::Renamed | Stream::Missing | Stream::Hidden)
    }

    fn source_rows(self) -> Vec<(&'static str, bool)> {
        let Self { slot, saved, server, .. } = self;
        let (polls, is_missing) = (slot == Slot::Polls, matches!(slot, Slot::Missing | Slot::Misnamed));
        let is_hidden = slot == Slot::Hidden || saved == Saved::Hidden;
        let has_run = self.has_events() || self.counts_messages();
        let (is_moved_away, is_reachable) = (server == Server::OtherCluster, server != Server::Hidden);
        let is_compared = self.has_checkpoint() && matches!(slot, Slot::Polls | Slot::InPlace | Slot::Ahead);
        let lacks_wal = !polls && matches!(server, Server::Behind | Server::PromotedEarlier);
        let is_moved = slot == Slot::Ahead && matches!(server, Server::Same | Server::Promoted);
        let is_in_place = is_compared && !is_moved_away && !lacks_wal && !is_moved;
        let is_promoted = matches!(server, Server::Promoted | Server::PromotedEarlier | Server::HistoryHidden);
        let is_clean = is_in_place && matches!(saved, Saved::Clean | Saved::Unused);
        let is_changed = is_in_place && saved == Saved::OtherPublication;
        vec![
            ("slot-invalidated", slot == Slot::Invalidated),
            ("unknown", slot != Slot::Invalidated && is_hidden),
            ("wrong slot", slot == Slot::Misnamed && has_run),
            ("slot-missing", slot == Slot::Missing && !is_hidden && has_run),
            ("not set up", is_missing && !is_hidden && !has_run),
            ("checkpoint-missing", polls && saved == Saved::Missing && has_run),
            ("not set up", polls && saved == Saved::Missing && !has_run),
            ("unproven", matches!(slot, Slot::InPlace | Slot::Ahead) && saved == Saved::Missing),
            ("unknown", is_compared && is_moved_away),
            ("wal-behind", is_compared && lacks_wal),
            ("slot-moved", is_compared && is_moved),
            ("gap-pending", is_in_place && saved == Saved::WithGap),
            ("publication-changed", is_changed && !polls),
            ("poll-start", is_changed && polls && is_reachable),
            ("unknown", (is_clean || is_changed && polls) && !is_reachable),
            ("database-changed", is_clean && is_promoted && polls),
            ("unproven", is_clean && is_promoted && !polls),
            ("intact", is_clean && is_reachable && !is_promoted),
        ]
    }

    /// `has_gap` says that the database or the source has a gap that stops the relay.
    fn stream_rows(self, has_gap: bool) -> Vec<(&'static str, bool)> {
        let Self { slot, saved, server, stream } = self;
        let is_hidden = stream == Stream::Hidden || saved == Saved::Hidden;
        let is_present = !is_hidden && stream != Stream::Missing;
        let is_lost =
            self.counts_messages() && matches!(stream, Stream::Shorter | Stream::Recreated | Stream::ShortMirror);
        let is_known = !self.has_events() || stream == Stream::Same && self.counts_messages();
        let is_new = is_present && !is_lost && !is_known;
        let is_foreign = stream == Stream::Foreign || server == Server::OtherCluster;
        let is_judged = is_new && server != Server::Hidden && (!has_gap || is_foreign && !self.has_checkpoint());
        let is_beyond = match server {
            Server::Behind | Server::PromotedEarlier => matches!(stream, Stream::Longer | Stream::BeyondWal),
            Server::HistoryHidden => false,
            _ => stream == Stream::BeyondWal,
        };
        let is_ahead = is_judged && (is_foreign || slot != Slot::Polls && is_beyond);
        let lacks_commit = is_judged && !is_ahead && stream == Stream::BeyondWal;
        vec![
            ("unknown", is_hidden || is_new && server == Server::Hidden),
            ("stream missing", stream == Stream::Missing && self.counts_messages()),
            ("not set up", stream == Stream::Missing && !is_hidden && !self.counts_messages()),
            ("stream-went-back", is_lost),
            ("intact", is_present && !is_lost && is_known),
            ("stream-not-of-this-database", is_ahead),
            ("database-changed", lacks_commit),
            ("unproven", is_new && server != Server::Hidden && !is_ahead && !lacks_commit),
        ]
    }
}

fn name(verdict: &Verdict) -> &'static str {
    match verdict {
        Verdict::Intact => "intact",
        Verdict::NotSetUp => "not set up",
        Verdict::Unproven => "unproven",
        Verdict::Unknown => "unknown",
        Verdict::StreamMissing => "stream missing",
        Verdict::WrongSlot(_) => "wrong slot",
        Verdict::Gap(fault) => fault.code.name(),
    }
}

#[test]
fn each_combination_of_facts_has_exactly_one_diagnosis() {
    for case in Case::all() {
        let Diagnosis { database, source, stream, .. } = diagnose(&case.facts());
        let applying = |rows: Vec<(&'static str, bool)>| {
            Vec::from_iter(rows.into_iter().filter_map(|(row, applies)| applies.then_some(row)))
        };
        let is_moved = case.has_checkpoint() && case.server == Server::OtherCluster;
        assert_eq!(name(&database) == "other-cluster", is_moved, "{case:?}");
        assert_eq!(applying(case.source_rows()), [name(&source)], "the source of {case:?}");
        let has_gap = is_moved || source.fault().is_some() && name(&source) != "publication-changed";
        assert_eq!(applying(case.stream_rows(has_gap)), [name(&stream)], "the stream of {case:?}");
    }
}

#[test]
fn a_role_that_cannot_read_some_facts_is_told_of_no_gap_in_a_healthy_installation() {
    let is_healthy = |case: &Case| {
        matches!(case.slot, Slot::Polls | Slot::InPlace | Slot::Hidden)
            && matches!(case.saved, Saved::Clean | Saved::Hidden)
            && matches!(case.server, Server::Same | Server::Hidden)
            && matches!(case.stream, Stream::Same | Stream::Longer | Stream::Hidden)
    };
    // Only the checkpoint shows that `waljet serve` polls, so such a role looks for a slot.
    let looks_for_slot =
        |case: &Case| (case.slot, case.saved) == (Slot::Missing, Saved::Hidden) && case.stream == Stream::Same;
    for case in Case::all().filter(|case| is_healthy(case) || looks_for_slot(case)) {
        assert_eq!(diagnose(&case.facts()).causes, [], "{case:?}");
    }
}

#[test]
fn a_start_that_the_server_would_accept_silently_is_refused() {
    let server = |timeline, slot, handed_over| Identity {
        switch_points: vec![(1, Lsn(60))],
        slot_confirmed: Lsn(slot),
        handed_over,
        ..Identity::new(History { timeline, ..FIRST }, Lsn(100))
    };
    let check = |(system_id, timeline, lsn), stored, server: Identity, keeps_stream| {
        let confirmed = Confirmed { history: History { system_id, timeline }, lsn: Lsn(lsn) };
        let resume = Resume { confirmed, last_commit: None, own_wal: 0, from_slot: false, stored };
        check_resume("w", resume, &server, keeps_stream).map_or_else(|fault| fault.code.name(), |()| "")
    };
    for (resume, stored, server, expected) in [
        ((1, 1, 50), false, server(1, 50, false), ""),
        ((1, 1, 100), false, server(1, 50, false), ""),
        ((1, 1, 101), false, server(1, 50, false), "wal-behind"),
        ((1, 1, 49), false, server(1, 50, false), "slot-moved"),
        // Another relay had the slot in between, so its position is accepted.
        ((1, 1, 49), false, server(1, 50, true), ""),
        ((2, 1, 50), false, server(1, 50, false), "other-cluster"),
        // A promoted server has the WAL up to its promotion, and no later WAL of the old timeline.
        ((1, 1, 60), false, server(2, 50, false), ""),
        ((1, 1, 61), false, server(2, 50, false), "wal-behind"),
        ((1, 3, 50), false, server(2, 50, false), "wal-behind"),
        // The checkpoint may be older than the slot's position, if that is not after the promotion.
        ((1, 1, 50), true, server(2, 60, false), ""),
        ((1, 1, 50), true, server(2, 61, false), "slot-moved"),
        ((1, 1, 50), true, server(1, 60, false), "slot-moved"),
        ((1, 1, 50), true, server(1, 60, true), "slot-moved"),
        ((1, 1, 50), false, server(2, 60, false), "slot-moved"),
    ] {
        assert_eq!(check(resume, stored, server.clone(), true), expected, "{resume:?} {server:?}");
    }
    // A rebuilt store lacks the events between the checkpoint and the slot.
    assert_eq!(check((1, 1, 50), true, server(2, 60, false), false), "slot-moved");
}

fn flags(authority: Authority) -> Flags {
    Flags { authority, ..Flags::default() }
}

#[test]
fn each_authority_closes_only_its_gaps() {
    use Authority::{Nobody, Operator, Setting};
    let both = &[Step::Refill, Step::CatchUp][..];
    let steps =
        |causes: &[Cause], flags| plan(&Diagnosis { causes: causes.into(), ..Diagnosis::default() }, flags).steps;
    for authority in [Nobody, Setting, Operator] {
        let allowed = if authority == Nobody { &[] } else { both };
        assert_eq!(steps(&[], flags(authority)), []);
        assert_eq!(steps(&[Cause::StreamWentBack], flags(authority)), [Step::Refill]);
        assert_eq!(steps(&[Cause::PublicationChanged], flags(authority)), both);
        assert_eq!(steps(&[Cause::PublicationChanged, Cause::SlotLost], flags(authority)), allowed);
        assert_eq!(steps(&[Cause::DatabaseWentBack], flags(authority)), allowed);
        assert_eq!(steps(&[Cause::SlotLost, Cause::OtherCluster], flags(authority)), []);
        assert_eq!(steps(&[Cause::Other], flags(authority)), []);
    }
    assert_eq!(steps(&[Cause::OtherCluster], Flags { accepts_move: true, ..flags(Operator) }), both);
}

#[test]
fn lost_events_come_back_only_as_announced_and_never_repeat_a_history_unattended() {
    let planned = |flags: Flags, keeps_sequences, unpositioned: &[&str], by_tables: &[&str]| {
        let names = |names: &[&str]| names.iter().map(ToString::to_string).collect();
        let (unpositioned, unpositioned_by_tables) = (names(unpositioned), names(by_tables));
        let restoration =
            Some(Restoration { keeps_sequences, needs_decision: false, unpositioned, unpositioned_by_tables });
        let plan = plan(&Diagnosis { causes: vec![Cause::StreamWentBack], restoration, ..Diagnosis::default() }, flags);
        let needs_no_reason = flags.authority == Authority::Nobody && !keeps_sequences;
        assert_eq!(plan.refusal.is_some(), plan.steps.is_empty() && !needs_no_reason);
        plan.has(Step::Refill).then_some((plan.may_republish, plan.may_fall_back))
    };
    let (setting, operator) = (flags(Authority::Setting), flags(Authority::Operator));
    assert_eq!(planned(setting, true, &[], &[]), Some((true, true)));
    assert_eq!(planned(setting, true, &[], &["mail"]), Some((false, false)));
    assert_eq!(planned(setting, false, &[], &["mail"]), Some((true, false)));
    assert_eq!(planned(setting, false, &["mail"], &["mail"]), None);
    assert_eq!(planned(operator, false, &["mail"], &["mail"]), Some((true, true)));
    assert!(planned(flags(Authority::Nobody), true, &[], &[]).is_some());
    assert_eq!(planned(flags(Authority::Nobody), false, &[], &[]), None);
    assert_eq!(planned(flags(Authority::Nobody), true, &["mail"], &["mail"]), None);
    let repair = flags(Authority::Repair);
    assert_eq!(planned(repair, false, &[], &["mail"]), Some((true, false)));
    assert_eq!(planned(repair, false, &["mail"], &["mail"]), Some((true, true)));
    let announced = Flags { keeps_sequences: true, ..repair };
    assert_eq!(planned(announced, true, &[], &[]), Some((false, false)));
    assert_eq!(planned(announced, false, &[], &[]), None);
}

#[test]
fn holes_are_given_up_only_where_the_stream_stays_and_no_catch_up_publishes_them() {
    let first = |is_in_shared_stream, accepts_gap, causes: &[Cause]| {
        let holes = Some(HoleFacts { last_sequence: 9, is_in_shared_stream });
        let diagnosis = Diagnosis { holes, causes: causes.into(), confirmed_sequence: 5, ..Diagnosis::default() };
        plan(&diagnosis, Flags { accepts_gap, ..flags(Authority::Operator) }).steps[0]
    };
    assert_eq!([first(false, false, &[]), first(false, true, &[Cause::SlotLost])], [Step::DeleteStream; 2]);
    assert_eq!([first(false, true, &[]), first(true, false, &[])], [Step::AcceptHoles; 2]);
    assert_eq!(first(true, false, &[Cause::StreamWentBack]), Step::Refill);
}
