//! The journal checks of `waljet check`. The journal is PostgreSQL's index of published events. If NATS loses messages,
//! a refill stores them again from the journal and the outbox rows. The checks report which mode the journal is in, and
//! whether a refill could restore the stream.
//!
//! The journal's head says which sequences it covers, from the floor to the end. A note is stream metadata that tells
//! readers to wait for a refill.

use waljet_event::Timestamp;
use waljet_fault::{Action, Check, Fault, shell_word};
use waljet_jetstream::StreamOfJournal;
use waljet_jetstream::error::PERMISSION;
use waljet_job::units::format_duration;
use waljet_pipeline::journal::{
    EntryOrigin, Head, Journal, JournalEntry, JournalMode, JournalPage, JournaledStream, Originals, PageSource,
    StreamState,
};
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::{JournalTable, RowLookup, SharedConnection};

use super::{Expiry, OriginalMessages, holes, id_rules, table, usable_head};
use crate::{Call, RelayOptions};

const NAME: &str = "journal";
const UNTIL_NEXT_START: &str =
    "the relay has yet to read their sequences from the stream, which it does when it starts";
const WITHOUT_NOTES: &str = "waljet keeps no note in this stream, so only readers with access to the journal wait for \
    a refill: after a loss, another service's dispatcher and the Rust crate without a dispatcher stop at a gap";
/// How many of the newest messages are sampled, and how many bytes of journal pages are read for the sample.
const SAMPLE_MESSAGES: u64 = 1000;
const SAMPLE_BYTES: usize = 512 * 1024;
/// The sampled messages are rebuilt, newest first, until they total this many bytes.
const MEASURED_BYTES: usize = 64 << 20;

/// Warns if the relay lacks the tables of its journal, or the privileges for them.
pub(crate) async fn check_access(config: &RelayOptions, shared: Option<SharedConnection>) -> Option<Check> {
    let fault = table(config, shared)?.head().await.err().filter(|fault| fault.action == Action::Halt)?;
    let message = format!("{}: if NATS loses messages, the relay cannot refill the stream", fault.message);
    Some(Check::warning(NAME, message, fault.advice.unwrap_or_default()).asking_for(fault.remedy))
}

/// Reports whether the relay has a journal, and what a refill could not restore. Other checks report an unresponsive
/// server and missing access to the journal.
pub fn checks(config: &RelayOptions) -> Call<'_, Vec<Check>> {
    Box::pin(async move {
        match config.why_no_journal() {
            Some(setting) => vec![journal_off_check(setting)],
            None if check_access(config, None).await.is_some() => Vec::new(),
            None => check_stream(config).await.unwrap_or_default(),
        }
    })
}

fn journal_off_check(reason: &str) -> Check {
    Check::good(NAME, format!("off, because {reason}: if NATS loses messages, the relay cannot refill the stream"))
}

/// Reports the journal's mode. If that allows a refill, also checks the stream's note and settings, and the rows.
async fn check_stream(config: &RelayOptions) -> Result<Vec<Check>, Fault> {
    let client = waljet_jetstream::connect(&config.nats).await?;
    let stream = StreamOfJournal::on_client(&client, &config.nats, &config.stream);
    let state = stream.state().await?;
    let Some(journal) = table(config, None) else { return Ok(Vec::new()) };
    let head = usable_head(&journal).await?.filter(|head| head.stream == state.name);
    let no_refill_reason = match &state.unsuitable {
        Some(setting) => Some(format!("stream {:?} has {setting}", state.name)),
        None => head.as_ref().filter(|head| head.is_record_only).map(|_| UNTIL_NEXT_START.to_owned()),
    };
    let mut checks = vec![match (&no_refill_reason, &head) {
        (Some(reason), _) => Check::good(NAME, format!("{}, because {reason}", JournalMode::Record.describe())),
        (None, Some(head)) => extent(&journal, head).await?,
        (None, None) => Check::good(NAME, "on; the relay begins writing it when it starts"),
    }];
    checks.extend(Box::pin(check_listing(config)).await);
    if no_refill_reason.is_some() {
        return Ok(checks);
    }
    let is_own = stream.is_own().await?;
    if !is_own {
        checks.push(Check::good(NAME, WITHOUT_NOTES));
    }
    checks.extend(holes(config).await?.map(|holes| Check::warning(NAME, holes.describe(), holes.hint)));
    checks.extend(check_row_retention(config, &state));
    checks.extend(waljet_jetstream::check_for_refill(&config.nats, &state.name).await?);
    match Box::pin(check_rows(config, &state)).await {
        Ok(check_rows) => checks.extend(check_rows),
        Err(fault) if fault.code == PRIVILEGE => {
            let message = format!("{}: if NATS loses messages, the relay cannot refill the stream", fault.message);
            checks.push(Check::warning(NAME, message, fault.advice.unwrap_or_default()));
        }
        // Other checks report a missing table or column.
        Err(_) => {}
    }
    if !is_own {
        checks.iter_mut().for_each(waljet_jetstream::point_to_declaration);
    }
    Ok(checks)
}

/// Warns if `retention.stream` has no effect, because the relay may not list the stream's consumers.
async fn check_listing(config: &RelayOptions) -> Option<Check> {
    let fault = Expiry::prepare(config).await.err().filter(|fault| fault.code == PERMISSION)?;
    let message = format!("the cleanup removes no events and no rows: {}", fault.message);
    Some(Check::warning("cleanup", message, fault.advice.unwrap_or_default()))
}

/// Says which messages the journal has.
async fn extent(journal: &JournalTable, head: &Head) -> Result<Check, Fault> {
    let (floor, end) = (head.floor, head.end);
    let extent = match journal.last_missing(end).await? {
        Some(missing) => format!("it begins at message {}, and the relay is adding the older ones", missing.end() + 1),
        None if end < floor => "it has no message yet".to_owned(),
        None => format!("it has messages {floor} to {end}"),
    };
    Ok(Check::good(NAME, format!("{}; {extent}", JournalMode::Refill.describe())))
}

/// Rehearses a refill of the newest messages, which a power cut is most likely to lose. Warns if their rows have no
/// index, are gone, or have become too large.
async fn check_rows(config: &RelayOptions, state: &StreamState) -> Result<Vec<Check>, Fault> {
    let (rules, config) = (id_rules(config).await?, &Box::new(crate::patterns::expand(config).await?));
    let mut lookup = RowLookup::open(&config.source, &config.outbox).await?.with_id_rules(&rules, &config.outbox);
    let mut checks = Vec::new();
    for (table, create_index_sql) in lookup.without_index() {
        let message = format!(
            "no index finds the rows of table {table} by their ids: restoring lost messages (a refill) would scan the \
             whole table repeatedly"
        );
        let hint =
            create_index_sql.unwrap_or_else(|| "give the id the type uuid, bigint or text, and an index".to_owned());
        checks.push(Check::warning(NAME, message, hint));
    }
    let entries = newest_entries(config, state).await?;
    let gone = lookup.exist(&entries).await?.into_iter().filter(|exists| !exists).count();
    if gone > 0 {
        let message = format!(
            "the outbox has no rows for {gone} of the newest {} events in stream {:?}: if NATS loses them, a refill \
             cannot bring them back",
            entries.len(),
            state.name
        );
        let hint = "keep each row until all readers have processed its event, for example with retention.mode = \
                    \"delete\"; or give the stream three replicas, and back up NATS";
        checks.push(Check::warning(NAME, message, hint));
    }
    drop(lookup);
    checks.extend(check_sizes(config, entries).await?);
    Ok(checks)
}

/// Rebuilds the messages of `entries`, and warns about the newest one that the stream would now reject as too large.
async fn check_sizes(config: &RelayOptions, mut entries: Vec<JournalEntry>) -> Result<Option<Check>, Fault> {
    if entries.is_empty() {
        return Ok(None);
    }
    let stream = &config.stream.stream;
    let Some(limit) = waljet_jetstream::largest_message(&config.nats, stream).await else { return Ok(None) };
    let (mut outbox, mut measured_bytes) = (OriginalMessages::new(config), 0);
    entries.reverse();
    outbox.look_up(&entries).await?;
    for (index, entry) in entries.iter().enumerate() {
        let message = outbox.message(index, entry).await?;
        let size = message.map_or(0, |message| message.headers.as_str().len() + message.payload.len());
        if size > limit {
            let message = format!(
                "event {:?} has {size} bytes, but stream {stream:?} now accepts only {limit}: if NATS loses it, a \
                 refill stops there",
                &*entry.id
            );
            let hint = "raise max_payload of the server or max_msg_size of the stream, or shorten the event's row";
            return Ok(Some(Check::warning(NAME, message, hint)));
        }
        measured_bytes += size;
        if measured_bytes > MEASURED_BYTES {
            break;
        }
    }
    Ok(None)
}

/// Reads the entries of this relay's last messages that the stream still has.
async fn newest_entries(config: &RelayOptions, state: &StreamState) -> Result<Vec<JournalEntry>, Fault> {
    let Some(journal) = table(config, None) else { return Ok(Vec::new()) };
    let Some(head) = journal.head().await?.filter(|head| head.stream == state.name) else { return Ok(Vec::new()) };
    let from = head.end.saturating_sub(SAMPLE_MESSAGES - 1).max(head.floor).max(state.first);
    let pages = journal.pages(from, SAMPLE_BYTES).await?;
    // If the cleanup is on, skip the pages whose rows it may have deleted on purpose. Only pages younger than half of
    // `retention.keep` are used, because a row is older than its commit.
    let keep = i64::try_from((config.retention.keep / 2).as_micros()).unwrap_or(i64::MAX);
    let kept_since = config.retention.mode.map(|_| Timestamp(waljet_job::now().0.saturating_sub(keep)));
    let recent_pages = pages.iter().filter(|page| page.oldest_row_at >= kept_since);
    // If the stream has other publishers, only the pages of what this relay has sent count.
    let own_pages = recent_pages.filter(|page| !head.sharing.has_other_relay || page.source() == PageSource::Sent);
    let needs_row = |entry: &JournalEntry| {
        entry.origin == EntryOrigin::Row && !entry.id.is_empty() && !head.is_deleted(entry.sequence)
    };
    Ok(own_pages
        .filter_map(JournalPage::entries)
        .flatten()
        .filter(|entry| entry.sequence >= from && needs_row(entry))
        .collect())
}

/// Warns if cleanup removes the rows of messages that the stream still has.
fn check_row_retention(config: &RelayOptions, state: &StreamState) -> Option<Check> {
    // With `retention.stream`, the cleanup removes the messages together with their rows.
    if config.retention.mode.is_none() || config.retention.stream {
        return None;
    }
    let keep = config.retention.keep;
    let kept = match state.max_age {
        Some(age) if age <= keep => return None,
        Some(age) => format!("for {}", format_duration(age)),
        None => "without an age limit".to_owned(),
    };
    let message = format!(
        "cleanup removes rows after {}, but stream {:?} keeps messages {kept}: if NATS loses its store, a refill \
         cannot bring back the older ones, and a reader that still needs them stops",
        format_duration(keep),
        state.name
    );
    let hint = format!(
        "set retention.keep to the longest time that a reader may be behind, and give the stream the same limit: nats \
         stream edit {} --max-age {}s",
        shell_word(&state.name),
        keep.as_secs().max(1)
    );
    Some(Check::warning(NAME, message, hint))
}
