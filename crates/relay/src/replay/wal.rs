//! Replay (publishing copies of old events) from the WAL: checks that the slot still retains the requested range, and
//! counts the events in it. A range by time has no LSN to compare with the slot, so it is checked against the stream
//! and, if that is not conclusive, against the rows of the outbox table.

use waljet_event::{Lsn, Position, Timestamp};
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_jetstream::SeekTarget;
use waljet_job::halt;
use waljet_pipeline::error::POSITION_UNCLEAR;
use waljet_pipeline::locate::Bound;
use waljet_pipeline::{IdDigest, IdSet, ReplaySelection, SurveyedEvent, survey};
use waljet_postgres::error::{COLUMN_MISSING, PRIVILEGE, REPLAY_WINDOW};
use waljet_postgres::{ReplaySource, SourceOptions, end_of_wal, identify, slot, timeline_start};

use super::published::Candidates;
use super::{CopyIds, Events, Found, From, ReplayRequest, SourceSearch, seek};
use crate::error::REPLAY;
use crate::{Call, RelayOptions};

/// Whether the slot's WAL reaches back to the beginning of a range. PostgreSQL does not record when a slot was created,
/// and the stream cannot show events that were never published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SlotCoverage {
    /// The WAL begins before the range, or has every row that the table has in the range.
    Complete,
    /// The table has rows in the range that the WAL lacks.
    LacksRows,
    /// There is no table to compare the WAL with.
    Unknown,
}

/// Counts the events of a request. Fails with [`REPLAY_WINDOW`] if the slot has moved past some of them.
pub(super) fn find(search: SourceSearch<'_>) -> Call<'_, Result<Found, Fault>> {
    Box::pin(async move {
        let SourceSearch { relay, config, request, ids, reporter } = search;
        if relay.polls() {
            let what = "postgres.source is \"poll\", so there is no WAL to replay from";
            return Err(halt(REPLAY, what).hint("omit --from, so that the replay reads the outbox table"));
        }
        let mut request = request.clone();
        for bound in request.from_lsn.into_iter().chain(request.to_lsn) {
            check_history(relay, bound, request.from).await?;
        }
        // If it is unclear whether the WAL reaches back far enough, `rows` gets the table's rows in the range, and
        // `in_wal` the events that the WAL has.
        let (mut coverage, mut rows, mut in_wal) = (SlotCoverage::Complete, IdSet::default(), IdSet::default());
        if let (None, Some(since)) = (request.from_lsn, request.since) {
            let slot_start = slot_start_if_covering(relay, since).await?.ok_or_else(|| too_old_fault(relay))?;
            request.from_lsn = Some(Bound::Lsn(slot_start));
            if !has_earlier_event(relay, slot_start, since).await? {
                // The table is read first, so that all its rows are committed before the end of the WAL.
                match ids_in_table(search).await? {
                    Some(ids) => rows = ids,
                    None => coverage = SlotCoverage::Unknown,
                }
            }
        } else if request.from_lsn.is_none() && request.from == From::Auto && request.named_events().is_none() {
            coverage = SlotCoverage::Unknown;
        }
        let end = end_of_wal(&config.source.connect).await?;
        if !rows.is_empty() && (request.until.is_some() || request.to_lsn.is_some()) {
            // A row that was written within the range may have been committed after its end. It is not missing from
            // the WAL, so look for it up to the WAL's end.
            let open_ended = selection(&ReplayRequest { until: None, to_lsn: None, ..request.clone() }, end);
            let mut wal = Box::new(ReplaySource::new(config.source.clone(), request.from_lsn.map(Bound::lsn), end));
            let each = |found: SurveyedEvent<'_>| {
                if let SurveyedEvent::Event(message) = found {
                    in_wal.insert(IdDigest::of(&message.id));
                }
            };
            Box::pin(survey(&mut *wal, config.message_options(), &open_ended, each, drop)).await?;
        }
        let selection = selection(&request, end);
        let (from, to) = (request.from_lsn.map(Bound::lsn), selection.to);
        let (mut progress, mut first) = (reporter.begin("counting"), None);
        let show = |at: Lsn| {
            let first = *first.get_or_insert(at);
            progress.show(at.min(to).bytes_since(first), to.bytes_since(first));
        };
        // This source counts, and then stays open to retain the WAL for the one that publishes.
        let mut kept = Box::new(ReplaySource::new(config.source.clone(), from, to));
        let mut candidates = Candidates::default();
        let each = |found: SurveyedEvent<'_>| {
            let SurveyedEvent::Event(message) = found else { return };
            if !rows.is_empty() {
                in_wal.insert(IdDigest::of(&message.id));
            }
            if ids == CopyIds::Original {
                candidates.add(message);
            }
        };
        let survey = survey(&mut *kept, config.message_options(), &selection, each, show).await?;
        if rows.iter().any(|id| !in_wal.contains(&id)) {
            coverage = SlotCoverage::LacksRows;
        }
        let slot = kept.slot().unwrap_or(&config.source.slot).to_owned();
        let source = Box::new(ReplaySource::new(SourceOptions { slot, ..config.source.clone() }, from, to));
        // The slot keeps advancing, so a resumed run uses the narrowest bounds that still contain its events.
        let first = survey.first.map(|(lsn, _)| Bound::Lsn(lsn));
        let from_lsn = request.from_lsn.into_iter().chain(first).max_by_key(|bound| bound.lsn_and_ordinal());
        let to_lsn = request.to_lsn.into_iter().chain([Bound::Lsn(to)]).min_by_key(|bound| bound.lsn_and_ordinal());
        let request = ReplayRequest { from: From::Wal, from_lsn, to_lsn, ..request };
        Ok(Found { coverage, candidates, ..Found::new(request, Events::Wal { source, kept, selection }, survey) })
    })
}

/// Returns whether the slot is still before the beginning of a request.
pub(super) async fn may_have(relay: &RelayOptions, request: &ReplayRequest) -> Result<bool, Fault> {
    Ok(match (request.from_lsn, request.since) {
        _ if relay.polls() => false,
        (Some(from), _) => slot_position(relay).await?.is_some_and(|slot_start| slot_start <= from.lsn()),
        (None, Some(since)) => slot_start_if_covering(relay, since).await?.is_some(),
        (None, None) => false,
    })
}

/// Returns what a request selects of the WAL before `end`.
pub(super) fn selection(request: &ReplayRequest, end: Lsn) -> ReplaySelection {
    // A bound is a commit LSN, and the ordinal of an event within that transaction.
    let (from_lsn, from_ordinal) = request.from_lsn.unwrap_or(Bound::FIRST).lsn_and_ordinal();
    let (to_lsn, to_ordinal) = request.to_lsn.map_or((end, 0), |to| to.lsn_and_ordinal().min((end, 0)));
    // A bound inside a transaction needs that transaction, so the exclusive end is one LSN later.
    let after = Lsn(to_lsn.0 + u64::from(to_ordinal > 0));
    let places = (from_lsn, from_ordinal)..(to_lsn, to_ordinal);
    ReplaySelection { from: from_lsn, to: after, places, ..request.filters() }
}

/// Checks that a bound belongs to the server's cluster and timeline. In another history, the same LSN means other
/// events.
async fn check_history(relay: &RelayOptions, bound: Bound, from: From) -> Result<(), Fault> {
    // Find the position that the bound refers to. A plain LSN has no history, so it is looked up in the stream.
    let bound_position = match bound {
        Bound::Position(position) => Some(position),
        Bound::Lsn(_) if from == From::Wal => None,
        Bound::Lsn(_) => match seek(relay, SeekTarget::Lsn(bound)).await {
            Err(fault) if fault.code == POSITION_UNCLEAR => return Err(fault),
            // Ignore any other fault: a replay to another stream must work even if the relay's stream is unavailable.
            found => found.ok().and_then(|found| found.position),
        },
    };
    let Some(Position { history, commit_lsn, .. }) = bound_position else { return Ok(()) };
    let connect = &relay.source.connect;
    let now = identify(connect).await?;
    // A position on an earlier timeline is still valid if it precedes the point at which the next timeline branched
    // off.
    let is_ancestor = history.system_id == now.system_id && history.timeline < now.timeline;
    if history == now || is_ancestor && commit_lsn < timeline_start(connect, history.timeline + 1).await? {
        return Ok(());
    }
    let what =
        format!("{bound} belongs to the history {history} (cluster and timeline), but the server has the WAL of {now}");
    Err(halt(REPLAY_WINDOW, what)
        .hint(hint!("replay by time instead, which reads the table: {}", command("replay --since TIME"))))
}

/// Returns whether the WAL from `slot_start` on has an event that was committed before `since`. If so, it also has all
/// that were committed after `since`.
async fn has_earlier_event(relay: &RelayOptions, slot_start: Lsn, since: Timestamp) -> Result<bool, Fault> {
    let first = match seek(relay, SeekTarget::Lsn(Bound::Lsn(slot_start))).await {
        Err(fault) if fault.code == POSITION_UNCLEAR => return Ok(false),
        first => first?,
    };
    match first.position.zip(first.commit_time) {
        Some((position, committed)) if committed < since => {
            Ok(position.history == identify(&relay.source.connect).await?)
        }
        _ => Ok(false),
    }
}

/// Returns the ids of the rows that a request selects. `None` if no table can be queried for them.
async fn ids_in_table(search: SourceSearch<'_>) -> Result<Option<IdSet>, Fault> {
    if search.relay.outbox.tables.is_empty() {
        return Ok(None);
    }
    let mut rows = Candidates::default();
    match search.read_table(&mut rows).await {
        Ok(_) => Ok(Some(rows.ids)),
        Err(fault) if fault.code == COLUMN_MISSING || fault.code == PRIVILEGE => Ok(None),
        Err(fault) => Err(fault),
    }
}

/// Returns where the slot's WAL begins, if it has all events that the relay has published since a time; `None` if it
/// does not, or if that is not known.
async fn slot_start_if_covering(relay: &RelayOptions, since: Timestamp) -> Result<Option<Lsn>, Fault> {
    let Some(slot_start) = slot_position(relay).await? else { return Ok(None) };
    let found = seek(relay, SeekTarget::Time(since)).await?;
    // `found` is reliable only if the stream has not removed an earlier event since that time. It may have if `found`
    // is its first message, or if it has deleted messages. The built-in server of `waljet serve` is an exception to the
    // first case: there, the journal in PostgreSQL can supply all earlier events.
    let journal_has_all = relay.has_own_broker && found.first_sequence <= 1;
    let may_lack_earlier = found.sequence <= found.first_sequence && !journal_has_all;
    if may_lack_earlier || found.deleted > 0 {
        let client = waljet_jetstream::connect(&relay.nats).await?;
        if !waljet_jetstream::has_all_messages(&client, &relay.nats, &relay.stream.stream).await? {
            return Ok(None);
        }
    }
    let slot_has_first_event = found.first_commit.is_none_or(|first| first >= slot_start);
    Ok(slot_has_first_event.then_some(slot_start))
}

/// Returns the slot's confirmed position, from which it can still send changes.
async fn slot_position(relay: &RelayOptions) -> Result<Option<Lsn>, Fault> {
    Ok(slot::show(&relay.source.connect, &relay.source.slot).await?.and_then(|slot| slot.confirmed_flush))
}

fn too_old_fault(relay: &RelayOptions) -> Fault {
    halt(
        REPLAY_WINDOW,
        format!(
            "cannot replay from the WAL: slot {:?} may no longer have the WAL for the whole time range",
            relay.source.slot
        ),
    )
    .hint(hint!(
        "replay from the outbox table instead: {}; to keep more WAL for future replays, raise replay.window",
        command("replay --since TIME --from table")
    ))
}
