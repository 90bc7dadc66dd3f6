//! Matches the stream's messages to the rows from which the user's present relay produced them (record linkage).
//! `waljet config detect` then learns the configuration from these pairs.
//!
//! A message belongs to a row if it contains the row's id or payload. That alone is not always proof: other publishers
//! also count from 1, many rows have the payload `{}`, and consumers copy events into messages of their own. So such a
//! match usually needs a second column, and of several messages for a row only those with the most evidence are kept.
//!
//! The steps: index the rows by digests of their values, choose the best row for each message, drop the weak matches,
//! and drop the copies.

mod contents;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use waljet_event::Timestamp;
use waljet_event::headers::POSITION;
use waljet_jetstream::{ExistingStream, RecentMessage};
use waljet_postgres::{SampledColumn, TableSample};

use self::contents::{Contents, digest, member_digests};
use super::columns::KEYS;
use super::mark;
use super::messages::StreamSample;
use super::names::{self, TIMES, has_type, is_one_of};
use super::plan::{ConfigPlan, TablePlan};
use super::secrets::masked;
use super::values::{bytes, instant, normalized};
use crate::Redaction;

/// The maximum number of rows with the same value that are tried, newest first.
const MAX_CANDIDATES: usize = 100;
/// The maximum number of ids that are looked up in a table.
const MAX_KEYS: usize = 20_000;

/// The messages of one table with their rows, in the same order.
#[derive(Debug)]
pub(super) struct Pairs<'a> {
    pub(super) rows: TableSample,
    pub(super) messages: Vec<(&'a ExistingStream, &'a RecentMessage)>,
}

/// The result of pairing.
#[derive(Debug, Default)]
pub(super) struct Pairing<'a> {
    /// The stream to which the present relay publishes most events.
    pub(super) stream: Option<&'a ExistingStream>,
    /// One entry for each table.
    pub(super) tables: Vec<Pairs<'a>>,
    /// Describes the other streams and subjects with messages for the same rows.
    pub(super) copies: BTreeSet<String>,
    /// The sequences of the copies in `stream` itself.
    pub(super) copy_sequences: HashSet<u64>,
    /// Why there are no pairs, although messages may match rows.
    pub(super) failure: Option<String>,
}

impl Pairing<'_> {
    pub(super) fn failed(reason: String) -> Self {
        Self { failure: Some(reason), ..Self::default() }
    }
}

/// The sampled messages, ready for pairing.
pub(super) struct Candidates<'a>(Vec<Candidate<'a>>);

/// A sampled message, with the digests of its values.
struct Candidate<'a> {
    stream: &'a ExistingStream,
    message: &'a RecentMessage,
    contents: Contents,
}

/// Identifies a sampled row by the index of its table, and its index in that table's sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct RowId {
    table: usize,
    index: usize,
}

/// The evidence that a message belongs to a row.
#[derive(Clone, Copy, Debug)]
struct Match {
    /// The index of the message among the candidates.
    message: usize,
    row: RowId,
    /// The weighted sum of the matching values. It ranks the rows for a message, and the messages for a row.
    score: usize,
    strength: Strength,
    /// Whether the message has the row's id anywhere, and whether it has it in an id header.
    has_id: bool,
    has_id_header: bool,
    has_payload: bool,
    /// Whether the row is not marked as unsent, and its id or a payload with some content matches.
    may_be_sent: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Strength {
    /// Only a short id or a common payload matches.
    Weak,
    /// A second column matches as well.
    Plausible,
    /// No other publisher would have these values by chance.
    Strong,
}

/// Shows whether a stream has originals or copies.
#[derive(Default)]
struct StreamTally {
    /// The copies that other streams have of this stream's messages, minus the copies that it has of theirs.
    lead: isize,
    matches: usize,
}

/// Returns whether a column can identify a row in a message.
pub(super) fn is_key(column: &SampledColumn) -> bool {
    has_type(column, KEYS)
        && (column.is_unique
            || column.is_serial
            || is_one_of(&column.name, names::EVENT_ID)
            || is_one_of(&column.name, "id"))
}

impl<'a> Candidates<'a> {
    pub(super) fn new(samples: &'a [StreamSample<'a>], redaction: &Redaction) -> Self {
        let all = samples.iter().flat_map(|sample| sample.messages.iter().map(|message| (sample.stream, message)));
        Self(
            all.map(|(stream, message)| Candidate { stream, message, contents: Contents::of(message, redaction) })
                .collect(),
        )
    }

    fn candidate(&self, found: &Match) -> &Candidate<'a> {
        &self.0[found.message]
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the texts that may be the ids of rows.
    pub(super) fn keys(&self) -> Vec<&str> {
        let mut seen = HashSet::new();
        let keys = self.0.iter().flat_map(|candidate| &candidate.contents.keys).map(String::as_str);
        keys.filter(|key| seen.insert(*key)).take(MAX_KEYS).collect()
    }

    /// Pairs the messages with `rows`, which has the complete rows for each table of `guess`.
    pub(super) fn pair(self, guess: &ConfigPlan<'_>, rows: &[TableSample]) -> Pairing<'a> {
        // waljet's own messages may be left from a trial, so they count only if no others pair.
        let (own, others) = self.0.into_iter().partition(|candidate| candidate.message.header(POSITION).is_some());
        let mut pairing = Self(others).pair_all(guess, rows);
        if pairing.stream.is_some() && pairing.tables.iter().all(|pairs| !pairs.messages.is_empty()) {
            return pairing;
        }
        let own_pairing = Self(own).pair_all(guess, rows);
        if pairing.stream.is_none() {
            return if own_pairing.stream.is_some() { own_pairing } else { pairing };
        }
        // A table may have moved to waljet before the others.
        for (pairs, own) in
            pairing.tables.iter_mut().zip(own_pairing.tables).filter(|(pairs, _)| pairs.messages.is_empty())
        {
            *pairs = own;
        }
        pairing
    }

    /// Chooses the best row for each message, and keeps the matches that are credible and are not copies.
    fn pair_all(&self, guess: &ConfigPlan<'_>, rows: &[TableSample]) -> Pairing<'a> {
        let tables = &guess.tables;
        let indexes: Vec<_> = tables.iter().zip(rows).map(|(table, rows)| RowIndex::new(table, rows)).collect();
        let mut matches = self.best_matches(&indexes);
        // If a table has a subject column, a real message matches that column too, so weak matches are not allowed.
        let allows_weak = tables.iter().all(|table| table.columns.subject.is_none());
        self.keep_credible(&mut matches, allows_weak);
        let credible = matches.clone();
        let (stream, copies) = self.keep_originals(&mut matches);
        let kept: HashSet<_> = matches.iter().map(|found| found.message).collect();
        let dropped = credible.iter().filter(|found| !kept.contains(&found.message)).map(|found| self.candidate(found));
        let copy_sequences = dropped
            .filter(|copy| stream.is_some_and(|stream| stream.name == copy.stream.name))
            .map(|copy| copy.message.sequence)
            .collect();
        // If the real stream is drained or unreadable, a consumer's copies are all that is left to match.
        if let Some((known, other)) = guess.stream_of_subject_column().zip(stream)
            && matches.iter().all(|found| self.candidate(found).stream.name != known.name)
        {
            return Pairing::failed(format!(
                "the table has the subjects of stream {:?}, but the paired messages are in stream {:?} and may be copies",
                known.name, other.name
            ));
        }
        let mut pairs = Vec::new();
        for (table, sample) in rows.iter().enumerate() {
            let mut row_indexes = Vec::new();
            let mut messages = Vec::new();
            for found in matches.iter().filter(|found| found.row.table == table) {
                let candidate = self.candidate(found);
                row_indexes.push(found.row.index);
                messages.push((candidate.stream, candidate.message));
            }
            pairs.push(Pairs { rows: sample.select(&row_indexes), messages });
        }
        Pairing { stream, tables: pairs, copies, copy_sequences, failure: None }
    }

    /// Returns the best match of each message that has one, in the order of the messages.
    fn best_matches(&self, indexes: &[RowIndex]) -> Vec<Match> {
        let mut matches = Vec::new();
        // The score so far of each subject and row. Messages are visited newest first.
        let mut best_scores: HashMap<_, usize> = HashMap::new();
        for (number, Candidate { message, contents, .. }) in self.0.iter().enumerate().rev() {
            let found = indexes.iter().enumerate().flat_map(|(table, index)| index.matches(table, number, contents));
            // On equal scores, prefer a row not yet matched on this subject, then one that was inserted before the
            // message, then the one closest in time.
            let best = found.max_by_key(|found| {
                let is_unmatched = !best_scores.contains_key(&(&message.subject, found.row));
                let RowDigests { created, is_unsent, .. } = indexes[found.row.table].rows[found.row.index];
                // Neither sign is enough alone: the two servers' clocks differ, and a poller marks a row after sending.
                let is_later = is_unsent && created.is_none_or(|created| created > message.time);
                let closeness = created.map(|created| Reverse(message.time.0.abs_diff(created.0)));
                (found.score, is_unmatched, !is_later, closeness, found.row)
            });
            let Some(best) = best else { continue };
            // The row may already have a message on this subject. Keep this one too only if it has the row's id (a true
            // duplicate) or matches better. Otherwise it probably belongs to a similar row that was deleted.
            let earlier_score = best_scores.entry((&message.subject, best.row)).or_insert(0);
            if best.has_id || best.score > *earlier_score {
                *earlier_score = best.score;
                matches.push(best);
            }
        }
        matches.reverse();
        matches
    }

    /// Drops matches with less evidence than this relay's messages usually have.
    fn keep_credible(&self, matches: &mut Vec<Match>, allows_weak: bool) {
        let count = |strength| matches.iter().filter(|found| found.strength == strength).count();
        let (strong, plausible) = (count(Strength::Strong), count(Strength::Plausible));
        let subject = |found: &Match| self.candidate(found).message.subject.as_str();
        if strong + plausible == 0 && allows_weak {
            // Without better evidence, a subject counts if nearly all of its messages match rows that were sent.
            matches.retain(|found| found.may_be_sent);
            let sampled = count_each(self.0.iter().map(|candidate| candidate.message.subject.as_str()));
            let matched = count_each(matches.iter().map(subject));
            matches.retain(|found| matched[subject(found)] * 10 >= sampled[subject(found)] * 9);
            return;
        }
        let needed = if strong >= plausible { Strength::Strong } else { Strength::Plausible };
        let subjects: HashSet<_> = matches.iter().filter(|found| found.strength >= needed).map(subject).collect();
        // A weaker match stays if it has the row's id in a header, and its subject also has credible matches.
        matches.retain(|found| found.strength >= needed || found.has_id_header && subjects.contains(subject(found)));
    }

    /// Drops messages that consumers derived from the relay's. Returns the relay's stream, and where the copies are.
    fn keep_originals(&self, matches: &mut Vec<Match>) -> (Option<&'a ExistingStream>, BTreeSet<String>) {
        let stream = |found: &Match| self.candidate(found).stream.name.as_str();
        // Nothing is better evidence than both id and payload. A copy may only repeat them in more places.
        let rank = |found: &Match| {
            let score = if found.has_id && found.has_payload { usize::MAX } else { found.score };
            (score, Reverse(self.candidate(found).message.time))
        };
        // For each row, its original message: the best match, and of equal ones the earliest.
        let mut originals: HashMap<_, Match> = HashMap::new();
        for found in matches.iter() {
            let original = originals.entry(found.row).or_insert(*found);
            if rank(found) > rank(original) {
                *original = *found;
            }
        }
        let mut tallies: BTreeMap<&str, StreamTally> = BTreeMap::new();
        // The names of the streams that have copies.
        let mut copies = BTreeSet::new();
        for found in matches.iter() {
            let original_stream = stream(&originals[&found.row]);
            tallies.entry(stream(found)).or_default().matches += 1;
            if original_stream != stream(found) {
                tallies.entry(original_stream).or_default().lead += 1;
                tallies.entry(stream(found)).or_default().lead -= 1;
                copies.insert(stream(found));
            }
        }
        // The relay's stream is the one with the most matches, among those that do not mainly have copies.
        let main = tallies.into_iter().max_by_key(|(_, tally)| (tally.lead >= 0, tally.matches)).map(|(name, _)| name);
        copies.retain(|name| Some(*name) != main);
        matches.retain(|found| !copies.contains(stream(found)));
        // Within the remaining streams, drop the copies too, and report the subjects that lose all of theirs.
        let subject = |found: &Match| self.candidate(found).message.subject.as_str();
        let mut dropped: HashSet<_> = matches.iter().map(subject).collect();
        // The original of an early copy may precede the sample. So a subject counts only if it mostly has originals.
        let on_other_subject = |found: &&Match| subject(found) != subject(&originals[&found.row]);
        let copy_counts = count_each(matches.iter().filter(on_other_subject).map(subject));
        let counts = count_each(matches.iter().map(subject));
        matches.retain(|found| {
            let (message, original) = (self.candidate(found).message, self.candidate(&originals[&found.row]).message);
            // The relay itself may have sent a message twice.
            let is_same = message.subject == original.subject
                && message.headers == original.headers
                && message.body == original.body;
            is_same && copy_counts.get(subject(found)).is_none_or(|copies| copies * 2 <= counts[subject(found)])
        });
        for found in matches.iter() {
            dropped.remove(subject(found));
        }
        let subjects = dropped.into_iter().map(|subject| format!("subject {}", masked(subject)));
        let copies = copies.into_iter().map(|name| format!("stream {name:?}")).chain(subjects);
        let main = self.0.iter().map(|candidate| candidate.stream).find(|stream| Some(stream.name.as_str()) == main);
        (main.filter(|_| !matches.is_empty()), copies.collect())
    }
}

/// Counts how often each subject occurs.
fn count_each<'a>(subjects: impl Iterator<Item = &'a str>) -> HashMap<&'a str, usize> {
    let mut counts: HashMap<&str, usize> = HashMap::new();
    for subject in subjects {
        *counts.entry(subject).or_default() += 1;
    }
    counts
}

/// The digest of a row's id or payload.
struct ValueDigest {
    digest: u64,
    /// Whether the value is too long to match by chance.
    is_long: bool,
}

/// The digests of one row.
#[derive(Default)]
struct RowDigests {
    /// The columns that may be the id.
    ids: Vec<ValueDigest>,
    /// The columns that may be the payload.
    payloads: Vec<ValueDigest>,
    /// The members of the payload, in case the relay has merged them with its own.
    members: Vec<u64>,
    /// The other columns: the digest of each, and its letters and digits, which are looked for in subjects.
    others: Vec<(u64, String)>,
    created: Option<Timestamp>,
    /// Whether the present relay has yet to mark the row as sent.
    is_unsent: bool,
}

/// The rows of a table by the digests of their ids and payloads.
struct RowIndex {
    rows: Vec<RowDigests>,
    by_digest: HashMap<u64, Vec<usize>>,
}

impl RowIndex {
    fn new(table: &TablePlan<'_>, sample: &TableSample) -> Self {
        let mark = mark::find(&sample.columns).map(|mark| mark.column);
        let mut rows: Vec<_> = (0..sample.rows()).map(|_| RowDigests::default()).collect();
        for column in &sample.columns {
            let is_payload = column.name == table.columns.payload.name;
            let is_document = has_type(column, "jsonb json bytea") && !is_one_of(&column.name, names::HEADERS);
            let (is_key, is_mark) = (is_key(column), mark.as_ref() == Some(&column.name));
            for (index, row) in rows.iter_mut().enumerate() {
                let value = bytes(column, index);
                row.is_unsent |= is_mark && value.as_ref().is_none_or(|value| value == b"false");
                let Some(value) = value else { continue };
                let (digest, text) = (digest(&value), String::from_utf8_lossy(&value));
                if is_key {
                    row.ids.push(ValueDigest { digest, is_long: value.len() >= 12 });
                } else if is_payload || is_document {
                    row.payloads.push(ValueDigest { digest, is_long: value.len() > 4 });
                    row.members.extend(if is_payload { member_digests(&value) } else { Vec::new() });
                } else if !is_mark && value.len() >= 3 && column.type_name != "bool" {
                    row.others.push((digest, normalized(&text)));
                }
                if column.name == table.columns.created_at.name && has_type(column, TIMES) {
                    row.created = instant(&text);
                }
            }
        }
        // Tenants count their ids from 1, so the schema helps to tell their rows apart.
        for (index, row) in rows.iter_mut().enumerate().filter(|_| sample.name.is_pattern()) {
            let schema = &sample.table_of(index).schema;
            row.others.push((digest(schema.as_bytes()), normalized(schema)));
        }
        let mut by_digest: HashMap<u64, Vec<usize>> = HashMap::new();
        for (index, row) in rows.iter().enumerate() {
            let digests = row.ids.iter().chain(&row.payloads).map(|value| &value.digest).chain(&row.members);
            digests.for_each(|digest| by_digest.entry(*digest).or_default().push(index));
        }
        Self { rows, by_digest }
    }

    /// Returns the rows whose id or payload a message contains.
    fn matches(&self, table: usize, message: usize, contents: &Contents) -> impl Iterator<Item = Match> {
        let lists = contents.values.iter().filter_map(|digest| self.by_digest.get(digest));
        let candidates: BTreeSet<usize> =
            lists.flat_map(|rows| rows.iter().rev().take(MAX_CANDIDATES)).copied().collect();
        candidates.into_iter().filter_map(move |index| self.weigh(RowId { table, index }, message, contents))
    }

    /// Weighs the evidence that a message belongs to a row. Returns `None` if there is too little.
    fn weigh(&self, row_id: RowId, message: usize, contents: &Contents) -> Option<Match> {
        let row = &self.rows[row_id.index];
        let has = |digest: &u64| contents.values.contains(digest);
        let has_long = |value: &ValueDigest| value.is_long && has(&value.digest);

        let has_long_id = row.ids.iter().any(has_long);
        let has_id_header = row.ids.iter().any(|id| contents.header_ids.contains(&id.digest));
        let has_id_member = row.ids.iter().any(|id| contents.member_ids.contains(&id.digest));
        let has_id = has_long_id || has_id_header || has_id_member;

        let has_unique_payload = row.payloads.iter().any(|payload| has_long(payload) && self.is_unique(payload.digest));
        let has_all_members = !row.members.is_empty() && row.members.iter().all(has);
        let has_payload = has_all_members || row.payloads.iter().any(|payload| has(&payload.digest));

        // If the message has an id header that is not this row's id, it more likely belongs to a deleted row with the
        // same payload.
        let suggests_other_row = !contents.header_ids.is_empty() && (row.is_unsent || !has_unique_payload);
        if !has_id && (!has_payload || suggests_other_row) {
            return None;
        }

        let is_in_subject = |text: &String| text.len() >= 3 && contents.subject.contains(text);
        let other_columns = row.others.iter().filter(|(digest, text)| has(digest) || is_in_subject(text)).count();
        let has_second_column = other_columns > 0 || (has_id && has_payload);
        let is_distinctive = has_unique_payload || (has_id_header && has_second_column);
        let strength = if has_long_id || (is_distinctive && !row.is_unsent) {
            Strength::Strong
        } else if has_second_column || has_unique_payload {
            Strength::Plausible
        } else {
            Strength::Weak
        };
        let score = 4 * usize::from(has_long_id)
            + 3 * usize::from(has_unique_payload)
            + 2 * usize::from(has_id_header)
            + 2 * usize::from(has_id)
            + 2 * usize::from(has_payload)
            + other_columns;
        let may_be_sent = !row.is_unsent && (has_id || row.payloads.iter().any(has_long));
        Some(Match { message, row: row_id, score, strength, has_id, has_id_header, has_payload, may_be_sent })
    }

    /// Returns whether only one row has this digest.
    fn is_unique(&self, digest: u64) -> bool {
        // Do not test the length of the list: a payload with one member has the same digest as that member, so its row
        // is listed twice.
        self.by_digest.get(&digest).is_some_and(|rows| rows.first() == rows.last())
    }
}
