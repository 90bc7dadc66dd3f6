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
use super::columns::{KEYS, TIMES};
use super::mark;
use super::messages::StreamSample;
use super::names::{self, has_type, is_one_of};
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
    /// Why there are no pairs, although messages may match rows.
    pub(super) failure: Option<String>,
}

impl Pairing<'_> {
    pub(super) fn failed(reason: String) -> Self {
        Self { failure: Some(reason), ..Self::default() }
    }
}

/// The sampled messages, ready for pairing.
pub(super) struct Candidates<'a>(Vec<(&'a ExistingStream, &'a RecentMessage, Contents)>);

/// The evidence that a message belongs to a row.
#[derive(Clone, Copy, Debug)]
struct Match {
    /// The index of the message among the candidates.
    message: usize,
    /// The index of the table, and the index of the row in that table.
    row: (usize, usize),
    /// The weighted sum of the matching values. It ranks the rows for a message, and the messages for a row.
    score: usize,
    strength: Strength,
    /// Whether the message has the row's id anywhere, and whether it has it in an id header.
    has_id: bool,
    has_id_header: bool,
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
        Self(all.map(|(stream, message)| (stream, message, Contents::of(message, redaction))).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the texts that may be the ids of rows.
    pub(super) fn keys(&self) -> Vec<&str> {
        let mut seen = HashSet::new();
        let keys = self.0.iter().flat_map(|(.., contents)| &contents.keys).map(String::as_str);
        keys.filter(|key| seen.insert(*key)).take(MAX_KEYS).collect()
    }

    /// Pairs the messages with `rows`, which has the complete rows for each table of `guess`.
    pub(super) fn pair(self, guess: &ConfigPlan<'_>, rows: &[TableSample]) -> Pairing<'a> {
        // waljet's own messages may be left from a trial, so they count only if no others pair.
        let (own, others) = self.0.into_iter().partition(|(_, message, _)| message.header(POSITION).is_some());
        let pairing = Self(others).pair_all(guess, rows);
        if pairing.stream.is_some() {
            return pairing;
        }
        Some(Self(own).pair_all(guess, rows)).filter(|own| own.stream.is_some()).unwrap_or(pairing)
    }

    /// Chooses the best row for each message, and keeps the matches that are credible and are not copies.
    fn pair_all(&self, guess: &ConfigPlan<'_>, rows: &[TableSample]) -> Pairing<'a> {
        let tables = &guess.tables;
        let indexes: Vec<_> = tables.iter().zip(rows).map(|(table, rows)| RowIndex::new(table, rows)).collect();
        // `best_scores` has the score so far of each subject and row. Messages are visited newest first.
        let (mut matches, mut best_scores) = (Vec::new(), HashMap::new());
        for (message, (_, stored, contents)) in self.0.iter().enumerate().rev() {
            let found = indexes.iter().enumerate().flat_map(|(table, index)| index.matches(table, message, contents));
            // On equal scores, prefer a row not yet matched on this subject, then the one closest in time.
            let best = found.max_by_key(|found| {
                let created = indexes[found.row.0].rows[found.row.1].created;
                let delay = created.map(|created| Reverse(stored.time.0.abs_diff(created.0)));
                (found.score, !best_scores.contains_key(&(&stored.subject, found.row)), delay, found.row)
            });
            let Some(best) = best else { continue };
            // The row may already have a message on this subject. Keep this one too only if it has the row's id (a true
            // duplicate) or matches better. Otherwise it probably belongs to a similar row that was deleted.
            let earlier_score = best_scores.entry((&stored.subject, best.row)).or_insert(0);
            if best.has_id || best.score > *earlier_score {
                *earlier_score = best.score;
                matches.push(best);
            }
        }
        matches.reverse();
        // If a table has a subject column, a real message matches that column too, so weak matches are not allowed.
        self.keep_credible(&mut matches, tables.iter().all(|table| table.columns.subject.is_none()));
        let (stream, copies) = self.keep_originals(&mut matches);
        // If the real stream is drained or unreadable, a consumer's copies are all that is left to match.
        if let Some((known, other)) = guess.stream_of_subject_column().zip(stream)
            && matches.iter().all(|found| self.0[found.message].0.name != known.name)
        {
            return Pairing::failed(format!(
                "the table has the subjects of stream {:?}, but the paired messages are in stream {:?} and may be copies",
                known.name, other.name
            ));
        }
        let pairs = |(table, rows): (usize, &TableSample)| {
            let of_table = || matches.iter().filter(|found| found.row.0 == table);
            Pairs {
                rows: rows.select(&of_table().map(|found| found.row.1).collect::<Vec<_>>()),
                messages: of_table().map(|found| (self.0[found.message].0, self.0[found.message].1)).collect(),
            }
        };
        Pairing { stream, tables: rows.iter().enumerate().map(pairs).collect(), copies, failure: None }
    }

    /// Drops matches with less evidence than this relay's messages usually have.
    fn keep_credible(&self, matches: &mut Vec<Match>, allows_weak: bool) {
        let count = |strength| matches.iter().filter(|found| found.strength == strength).count();
        let (strong, plausible) = (count(Strength::Strong), count(Strength::Plausible));
        let subject = |found: &Match| &self.0[found.message].1.subject;
        if strong + plausible == 0 && allows_weak {
            // Without better evidence, a subject counts if nearly all of its messages match rows that were sent.
            matches.retain(|found| found.may_be_sent);
            // For each subject: the number of its messages, and how many of them have a match.
            let mut counts: HashMap<_, (usize, usize)> = HashMap::new();
            self.0.iter().for_each(|(_, message, _)| counts.entry(&message.subject).or_default().0 += 1);
            matches.iter().for_each(|found| counts.entry(subject(found)).or_default().1 += 1);
            matches.retain(|found| counts.get(subject(found)).is_some_and(|(all, matched)| matched * 10 >= all * 9));
            return;
        }
        let needed = if strong >= plausible { Strength::Strong } else { Strength::Plausible };
        let subjects: HashSet<_> = matches.iter().filter(|found| found.strength >= needed).map(subject).collect();
        matches.retain(|found| found.strength >= needed || found.has_id_header && subjects.contains(subject(found)));
    }

    /// Drops messages that consumers derived from the relay's. Returns the relay's stream, and where the copies are.
    fn keep_originals(&self, matches: &mut Vec<Match>) -> (Option<&'a ExistingStream>, BTreeSet<String>) {
        let stream = |found: &Match| self.0[found.message].0.name.as_str();
        let rank = |found: &Match| (found.score, Reverse(self.0[found.message].1.time));
        // For each row, its original message: the best match, and of equal ones the earliest.
        let mut originals: HashMap<_, Match> = HashMap::new();
        for found in matches.iter() {
            let original = originals.entry(found.row).or_insert(*found);
            if rank(found) > rank(original) {
                *original = *found;
            }
        }
        // For each stream: its lead, and its number of matches. The lead rises for each copy that another stream has of
        // one of its originals, and falls for each copy that it has itself.
        let mut tally: BTreeMap<&str, (isize, usize)> = BTreeMap::new();
        let mut copies = BTreeSet::new();
        for found in matches.iter() {
            let original = stream(&originals[&found.row]);
            tally.entry(original).or_default().0 += 1;
            let own = tally.entry(stream(found)).or_default();
            *own = (own.0 - 1, own.1 + 1);
            copies.extend((original != stream(found)).then(|| stream(found)));
        }
        let main = tally.into_iter().max_by_key(|(_, (lead, count))| (*lead >= 0, *count)).map(|(name, _)| name);
        copies.retain(|name| Some(*name) != main);
        matches.retain(|found| !copies.contains(stream(found)));
        // Within the remaining streams, drop weaker matches too, and report the subjects that lose all of theirs.
        let subject = |found: &Match| self.0[found.message].1.subject.as_str();
        let mut dropped: HashSet<_> = matches.iter().map(subject).collect();
        matches.retain(|found| found.score == originals[&found.row].score);
        for found in matches.iter() {
            dropped.remove(subject(found));
        }
        let subjects = dropped.into_iter().map(|subject| format!("subject {}", masked(subject)));
        let copies = copies.into_iter().map(|name| format!("stream {name:?}")).chain(subjects);
        let main = self.0.iter().map(|(stream, ..)| *stream).find(|stream| Some(stream.name.as_str()) == main);
        (main.filter(|_| !matches.is_empty()), copies.collect())
    }
}

/// The digests of one row.
#[derive(Default)]
struct RowDigests {
    /// Each id, and whether it is too long to match by chance.
    ids: Vec<(u64, bool)>,
    /// Each column that may be the payload, and whether its value is too long to match by chance.
    payloads: Vec<(u64, bool)>,
    /// The members of the payload, in case the relay has merged them with its own.
    members: Vec<u64>,
    /// The other columns, each with its letters and digits.
    others: Vec<(u64, String)>,
    created: Option<Timestamp>,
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
                    row.ids.push((digest, value.len() >= 12));
                } else if is_payload || is_document {
                    row.payloads.push((digest, value.len() > 4));
                    row.members.extend(if is_payload { member_digests(&value) } else { Vec::new() });
                } else if !is_mark && value.len() >= 3 && column.type_name != "bool" {
                    row.others.push((digest, normalized(&text)));
                }
                if column.name == table.columns.created_at.name && has_type(column, TIMES) {
                    row.created = instant(&text);
                }
            }
        }
        let mut by_digest: HashMap<u64, Vec<usize>> = HashMap::new();
        for (index, row) in rows.iter().enumerate() {
            let digests = row.ids.iter().chain(&row.payloads).map(|(digest, _)| digest).chain(&row.members);
            digests.for_each(|digest| by_digest.entry(*digest).or_default().push(index));
        }
        Self { rows, by_digest }
    }

    /// Returns the rows whose id or payload a message contains.
    fn matches(&self, table: usize, message: usize, contents: &Contents) -> impl Iterator<Item = Match> {
        let has = |digest: &u64| contents.values.contains(digest);
        let lists = contents.values.iter().filter_map(|digest| self.by_digest.get(digest));
        let candidates: BTreeSet<usize> =
            lists.flat_map(|rows| rows.iter().rev().take(MAX_CANDIDATES)).copied().collect();
        candidates.into_iter().filter_map(move |index| {
            let row = &self.rows[index];
            let has_long_id = row.ids.iter().any(|(id, is_long)| *is_long && has(id));
            let has_id_header = row.ids.iter().any(|(id, _)| contents.header_ids.contains(id));
            let has_id = has_long_id || has_id_header || row.ids.iter().any(|(id, _)| contents.member_ids.contains(id));
            // Whether only one row has this digest. Do not test the length of the list: a payload with one member has
            // the same digest as that member, so its row is listed twice.
            let is_unique_digest =
                |digest: &u64| self.by_digest.get(digest).is_some_and(|rows| rows.first() == rows.last());
            let has_unique_payload =
                row.payloads.iter().any(|(digest, is_long)| *is_long && has(digest) && is_unique_digest(digest));
            let has_payload = row.payloads.iter().any(|(digest, _)| has(digest))
                || !row.members.is_empty() && row.members.iter().all(has);
            // If the message has an id header that is not this row's id, it more likely belongs to a deleted row with
            // the same payload.
            let suggests_other_row = !contents.header_ids.is_empty() && (row.is_unsent || !has_unique_payload);
            if !has_id && (!has_payload || suggests_other_row) {
                return None;
            }
            let is_in_subject = |text: &String| text.len() >= 3 && contents.subject.contains(text);
            let others = row.others.iter().filter(|(digest, text)| has(digest) || is_in_subject(text)).count();
            let is_confirmed = others > 0 || has_id && has_payload;
            let strength = if has_long_id || !row.is_unsent && (has_unique_payload || has_id_header && is_confirmed) {
                Strength::Strong
            } else if is_confirmed || has_unique_payload {
                Strength::Plausible
            } else {
                Strength::Weak
            };
            let weights =
                [(has_long_id, 4), (has_unique_payload, 3), (has_id_header, 2), (has_id, 2), (has_payload, 2)];
            let score =
                others + weights.iter().filter(|(applies, _)| *applies).map(|(_, weight)| weight).sum::<usize>();
            let has_content = has_id || row.payloads.iter().any(|(digest, is_long)| *is_long && has(digest));
            let may_be_sent = !row.is_unsent && has_content;
            Some(Match { message, row: (table, index), score, strength, has_id, has_id_header, may_be_sent })
        })
    }
}
