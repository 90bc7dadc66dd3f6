//! Begins the report of `waljet config detect`: whether consumers would get the same messages after a switch as from
//! the user's present relay, and how well the sample supports that.
//!
//! A pair is a message of that relay with the row that it came from. Without pairs, the summary says why, and outlines
//! one message of each relay instead.

use std::collections::{BTreeSet, HashSet};

use waljet_config::Config;
use waljet_event::headers::POSITION;
use waljet_fault::{Fault, counted};
use waljet_jetstream::RecentMessage;
use waljet_pipeline::AssemblerStep;

use super::compare::{Difference, MessageComparison, MessagePart, sent_headers};
use super::mark;
use super::messages::StreamSample;
use super::names::{self, column_texts, named};
use super::pairing::Pairing;
use super::plan::ConfigPlan;
use super::secrets::masked;
use super::values::{instant, members};

/// The maximum number of streams, event types or names in one list.
const MAX_LISTED: usize = 20;

/// The inputs of the summary.
pub(super) struct Evidence<'a> {
    pub(super) samples: &'a [StreamSample<'a>],
    pub(super) pairing: &'a Pairing<'a>,
    /// The plan before and after learning from the messages.
    pub(super) guess: &'a ConfigPlan<'a>,
    pub(super) plan: &'a ConfigPlan<'a>,
    pub(super) config: &'a Config,
    /// Why the streams could not be listed.
    pub(super) failure: Option<&'a str>,
}

impl Evidence<'_> {
    /// Returns the comparison, and the lines with which the report begins.
    pub(super) fn summary(&self) -> Result<(MessageComparison, Vec<String>), Fault> {
        let read = self.samples.iter().map(|sample| sample.messages.len()).sum();
        let (comparison, mut lines) = match self.pairing.stream {
            Some(stream) => {
                let mut compared = MessageComparison::of(&self.pairing.tables, stream, self.config)?;
                if let Some(difference) = self.name_of_one_tenant() {
                    compared.identical = compared.identical.saturating_sub(difference.messages);
                    compared.differences.push(difference);
                }
                let unpaired = self.unpaired();
                let uncovered_event_types = self.uncovered_event_types();
                let comparison =
                    MessageComparison { read, unpaired: unpaired.len(), uncovered_event_types, ..compared };
                let lines = self.compared(&comparison, &stream.name, &unpaired);
                (comparison, lines)
            }
            None => (MessageComparison { read, ..MessageComparison::default() }, self.not_compared(read)?),
        };
        lines.extend(self.rejected_streams());
        lines.extend(self.ignored_headers_columns());
        for table in self.plan.tables.iter().map(|table| table.sample).filter(|table| table.name.is_pattern()) {
            let (all, read) = (counted(table.tables().len() as u64, "table"), table.sampled_tables().len());
            lines.push(format!("note: {} matches {all}, and the sample is from {read} of them", table.name));
        }
        Ok((comparison, lines))
    }

    /// Finds a part of a table's name in the templates of its pattern, such as the `acme` of `tenant_acme`. If all pairs
    /// are from that table, it looks like fixed text, and the events of all other tenants would get it.
    fn name_of_one_tenant(&self) -> Option<Difference> {
        let words = |text: &str| -> Vec<String> {
            text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).map(str::to_lowercase).collect()
        };
        self.plan.tables.iter().zip(&self.pairing.tables).find_map(|(table, pairs)| {
            let (pattern, only, messages) = (&table.sample.name, pairs.rows.table_of(0), pairs.messages.len());
            if only == pattern || (0..messages).any(|row| pairs.rows.table_of(row) != only) {
                return None;
            }
            let headers = self.plan.headers.iter().map(|header| &header.value);
            let used: HashSet<_> = table
                .subject
                .iter()
                .chain(&table.body)
                .chain(headers)
                .flat_map(|template| words(&template.text))
                .collect();
            let common = words(&pattern.to_string());
            let word =
                words(&only.to_string()).into_iter().find(|word| used.contains(word) && !common.contains(word))?;
            let reason = format!("only {only} has pairs, and all other tables would get its {word:?} as fixed text");
            Some(Difference { part: MessagePart::Row, name: pattern.to_string(), reason, messages })
        })
    }

    /// Returns the sampled messages of the stream that the plan has chosen.
    fn sample(&self) -> Option<&StreamSample<'_>> {
        self.samples.iter().find(|sample| self.plan.stream.is_some_and(|stream| stream.name == sample.stream.name))
    }

    /// Formats the comparison, with warnings about what the pairs do not cover.
    fn compared(&self, comparison: &MessageComparison, stream: &str, unpaired: &[&RecentMessage]) -> Vec<String> {
        let MessageComparison { read, compared, identical, differences, uncovered_event_types, reformatted, .. } =
            comparison;
        let mut lines = vec![match compared - identical {
            0 => format!("all {compared} paired messages would be identical"),
            different => format!("warning: {different} of {compared} paired messages would differ:"),
        }];
        for Difference { part, name, reason, messages } in differences {
            let part = format!("{part:?}").to_lowercase();
            lines.push(format!("  {part} {name}: {reason} ({messages} of {compared})"));
        }
        lines.push(format!(
            "read {} and paired {compared} with rows; your present relay publishes to stream {stream:?}",
            counted(*read as u64, "recent message")
        ));
        if comparison.dropped > 0 {
            lines.push(format!(
                "note: the rules drop the rows of {} in other streams, which need relays of their own",
                counted(comparison.dropped as u64, "paired message")
            ));
        }
        if *reformatted > 0 {
            lines.push(format!(
                "note: {reformatted} of them would have other bytes, but equivalent JSON and timestamps"
            ));
        }
        if !uncovered_event_types.is_empty() {
            lines.push(format!("warning: no pair covers these event types: {}", uncovered_event_types.join(", ")));
        }
        for pairs in self.pairing.tables.iter().filter(|pairs| pairs.messages.is_empty()) {
            lines.push(format!("warning: no pair covers table {}", pairs.rows.name));
        }
        if let Some(example) = unpaired.last() {
            lines.push(format!(
                "warning: no row was found for {} on the relay's subjects, such as sequence {} on {}; another \
                 publisher may use these subjects, or the rows are not in the sample",
                counted(unpaired.len() as u64, "message"),
                example.sequence,
                masked(&example.subject)
            ));
        }
        for other in self.pairing.copies.iter().take(MAX_LISTED) {
            lines.push(format!(
                "warning: {other} also has messages for these rows; if your present relay publishes those too, \
                 waljet would not"
            ));
        }
        let is_hidden =
            |of: &&StreamSample<'_>| of.stream.name != stream && (of.failure.is_some() || of.stream.removes_consumed);
        let hidden: Vec<_> = self.samples.iter().filter(is_hidden).take(MAX_LISTED).map(|of| &of.stream.name).collect();
        if !hidden.is_empty() {
            lines.push(format!(
                "warning: the streams {hidden:?} were not read, or remove consumed messages; if your present relay \
                 publishes to one of them, the paired messages may be copies: set WALJET_NATS__STREAM to its name"
            ));
        }
        if self.samples.iter().flat_map(|sample| &sample.messages).any(self.is_ignored()) {
            lines.push("note: the sample also has messages that waljet has published, which were ignored".to_owned());
        }
        lines.push("note: this assumes that your service does not change a row after inserting it".to_owned());
        lines
    }

    /// Returns a predicate for waljet's own messages, which are ignored unless they are the only paired ones.
    fn is_ignored(&self) -> impl Fn(&RecentMessage) -> bool {
        let is_own = |message: &RecentMessage| message.header(POSITION).is_some();
        let has_others = self.pairing.tables.iter().flat_map(|pairs| &pairs.messages).any(|(_, of)| !is_own(of));
        move |message| has_others && is_own(message)
    }

    /// Returns the messages on the relay's subjects whose missing row no cleanup explains. Cleanup deletes the oldest
    /// rows first. So a message should have a row if it is newer than the first paired message or, in a table that
    /// keeps sent rows, newer than the oldest row.
    fn unpaired(&self) -> Vec<&RecentMessage> {
        let Some(sample) = self.sample() else { return Vec::new() };
        let paired = self.pairing.tables.iter().flat_map(|pairs| &pairs.messages);
        let paired: HashSet<_> = paired
            .filter(|(stream, _)| stream.name == sample.stream.name)
            .map(|(_, message)| message.sequence)
            .collect();
        // A table that marks its rows as sent keeps them, instead of deleting them.
        let tables_keeping_rows = self.plan.tables.iter().filter(|table| mark::find(&table.sample.columns).is_some());
        let times = tables_keeping_rows.flat_map(|table| column_texts(table.sample, &table.columns.created_at.name));
        let first_paired = paired.iter().min().copied().unwrap_or(0);
        let oldest_row = times.filter_map(instant).min();
        let is_ignored = self.is_ignored();
        let is_unpaired = |message: &&RecentMessage| {
            !paired.contains(&message.sequence)
                && !self.pairing.copy_sequences.contains(&message.sequence)
                && !is_ignored(message)
                && (message.sequence > first_paired || oldest_row.is_some_and(|oldest| message.time > oldest))
                && self.config.relay.stream.subject_space.covers(&message.subject)
        };
        sample.messages.iter().filter(is_unpaired).collect()
    }

    /// Returns the event types of the sampled rows that occur in no pair, and so were not compared.
    fn uncovered_event_types(&self) -> Vec<String> {
        let mut uncovered = BTreeSet::new();
        for table in &self.guess.tables {
            let name = &table.columns.event_type.name;
            let pairs = self.pairing.tables.iter().filter(|pairs| pairs.rows.name == table.sample.name);
            let covered: HashSet<_> = pairs.flat_map(|pairs| column_texts(&pairs.rows, name)).collect();
            uncovered.extend(column_texts(table.sample, name).filter(|value| !covered.contains(value)).map(masked));
        }
        uncovered.into_iter().take(MAX_LISTED).collect()
    }

    /// Explains why nothing was compared. `read` is the number of sampled messages.
    fn not_compared(&self, read: usize) -> Result<Vec<String>, Fault> {
        // Report a read failure of the chosen stream, or of any stream if no message was read at all.
        let unread = self.sample().into_iter().chain(self.samples.iter().filter(|_| read == 0));
        let mut unread = unread.filter_map(|sample| Some((&sample.stream.name, sample.failure.as_ref()?)));
        let reason = match (self.failure, unread.next()) {
            (Some(failure), _) => format!("the streams could not be read: {failure}"),
            (_, Some((stream, failure))) => format!("stream {stream:?} could not be read: {failure}"),
            _ if self.samples.is_empty() => "there is no stream".to_owned(),
            _ if self.sample().is_some_and(|sample| sample.stream.removes_consumed && sample.messages.is_empty()) => {
                "the stream has removed its messages after they were consumed".to_owned()
            }
            _ if read == 0 => "no stream has a message".to_owned(),
            _ if self.plan.tables.iter().all(|table| table.sample.rows() == 0) => "the table has no rows".to_owned(),
            _ => (self.pairing.failure.clone())
                .unwrap_or_else(|| format!("none of the {read} messages that were read could be paired with a row")),
        };
        let mut lines = vec![format!("warning: nothing could be compared, because {reason}")];
        // Outline a message of the chosen stream, or of any stream if none was chosen. Prefer the relay's subjects.
        let mut samples = self.sample().into_iter().chain(self.samples.iter().filter(|_| self.plan.stream.is_none()));
        let space = &self.config.relay.stream.subject_space;
        let Some(sample) = samples.find(|sample| !sample.messages.is_empty()) else { return Ok(lines) };
        if let Some(old) = sample.messages.iter().max_by_key(|message| space.covers(&message.subject)) {
            let names = old.headers.iter().map(|(name, _)| name.as_str());
            let outline = outline(&masked(&old.subject), names, &body_keys(&old.body));
            lines.push(format!("  a recent message in {:?}: {outline}", sample.stream.name));
        }
        lines.push(format!("  waljet would send: {}", self.own_outline()?));
        Ok(lines)
    }

    /// Describes the message for the newest row, or else the templates.
    fn own_outline(&self) -> Result<String, Fault> {
        let Some(table) = self.plan.tables.first() else { return Ok(String::new()) };
        let newest = table.sample.select(&Vec::from_iter(table.sample.rows().checked_sub(1)));
        if let Some(AssemblerStep::Event(new)) = newest.steps(self.config.relay.message_options())?.pop() {
            let names = sent_headers(&new).map(|(name, _)| name);
            return Ok(outline(&masked(new.subject.as_str()), names, &body_keys(&new.payload)));
        }
        let column = |name: &str| format!("column {name:?}");
        let subject = table
            .columns
            .subject
            .map_or_else(|| self.config.relay.message_options().route.to_string(), |of| column(&of.name));
        let body = table
            .body
            .as_ref()
            .map_or_else(|| column(&table.columns.payload.name), |body| body_keys(body.text.as_bytes()));
        Ok(outline(
            &subject,
            self.plan.headers.iter().map(|header| header.name.as_str()).chain(["waljet's own"]),
            &body,
        ))
    }

    /// Says why a new stream is proposed although others exist.
    fn rejected_streams(&self) -> Vec<String> {
        if self.plan.stream.is_some() || self.samples.is_empty() {
            return Vec::new();
        }
        let mut lines = vec!["note: waljet would create a new stream, because no existing one fits:".to_owned()];
        for StreamSample { stream, messages, failure } in self.samples.iter().take(MAX_LISTED) {
            let reason = match (failure, messages.len()) {
                (Some(failure), _) => format!("it could not be read: {failure}"),
                (None, 0) => "it has no messages".to_owned(),
                (None, count) => format!("no row matches its newest messages ({count} read)"),
            };
            lines.push(format!("  {} {:?}: no column has its subjects, and {reason}", stream.name, stream.subjects));
        }
        if self.samples.len() > MAX_LISTED {
            lines.push(format!("  and {} more", self.samples.len() - MAX_LISTED));
        }
        lines
    }

    /// Warns about columns that look like headers, but that the plan does not use.
    fn ignored_headers_columns(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for table in &self.plan.tables {
            let (headers, payload) = (&table.columns.headers, &table.columns.payload);
            for column in named(&table.sample.columns, names::HEADERS) {
                let name = &column.name;
                let is_in_body =
                    table.body.as_ref().is_some_and(|body| body.text.contains(&format!("{{column.{name}")));
                if *name != headers.name && *name != payload.name && !is_in_body {
                    let table = &table.sample.name;
                    lines.push(format!(
                        "warning: column {name:?} of {table} looks like headers, but waljet would not send it"
                    ));
                }
            }
        }
        lines
    }
}

fn outline<'a>(subject: &str, headers: impl Iterator<Item = &'a str>, body: &str) -> String {
    let headers: Vec<_> = headers.take(MAX_LISTED).map(masked).collect();
    format!("subject {subject}; headers [{}]; body {body}", headers.join(", "))
}

fn body_keys(body: &[u8]) -> String {
    let Some(members) = str::from_utf8(body).ok().and_then(members) else { return "not a JSON object".to_owned() };
    let keys: Vec<_> = members.iter().take(MAX_LISTED).map(|(name, _)| masked(name)).collect();
    format!("{{{}}}", keys.join(", "))
}
