//! Validates the settings of a consumer when it starts.

use std::time::Duration;

use waljet_engine::protocol::{
    DEFAULT_SILENCE_TIMEOUT, MAX_COUNT, MAX_RETRY_DELAY, MAX_RETRY_PERIOD, MAX_SILENCE_TIMEOUT,
};
use waljet_engine::rules::{OnDead, Retries};
use waljet_event::{check_pattern, is_space};
use waljet_fault::Fault;

use super::{Consumer, DEFAULT_LANES, MAX_LANES};
use crate::error::SETTINGS;

/// The maximum timeout of a handler.
const MAX_HANDLER_TIMEOUT: Duration = Duration::from_secs(86_400);
/// The maximum length of a consumer's name, in bytes.
const MAX_NAME_LEN: usize = 200;
/// The maximum length of a type or pattern, in bytes.
const MAX_PATTERN_LEN: usize = 255;

impl<P> Consumer<P> {
    /// Returns a warning if the name has characters that nobody sees.
    pub(super) fn warning(&self) -> Option<String> {
        let name = &self.name;
        let is_unusual = name.contains(char::is_control) || name.starts_with(is_space) || name.ends_with(is_space);
        is_unusual.then(|| {
            format!(
                "the consumer's name {name:?} has a control character, or a space at an end; each other spelling is \
                 another consumer, which gets all events again"
            )
        })
    }

    /// Fails at the first setting that is invalid, or that does not fit this kind of consumer.
    pub(super) fn check(&self) -> Result<(), Fault> {
        let has_limits = self.handler_limits.is_any_set() || self.is_fair;
        let Retries { retry_for, backoff, .. } = self.limits.retries;
        let needs_worker = has_limits
            || self.batch.is_some()
            || self.group.is_some()
            || self.has_inbox
            || self.starts_at_first
            || self.max_silence.is_some()
            || self.team.has_others();
        let names_stream = !self.subjects.is_empty() || self.stream.is_some();
        let reads_stream = !self.subjects.is_empty() || !self.replays.is_empty() || !self.accepted.is_empty();
        let wrong = if !self.team.is_first() && self.has_common_settings() {
            "a handler from `another_handler` may set only its types, `timeout` and limits; move its other settings \
             to the first handler"
                .to_owned()
        } else if let Some(wrong) = wrong_name(&self.name).filter(|_| self.team.is_first()) {
            wrong
        } else if let Some(wrong) = self.types.iter().find_map(|pattern| wrong_pattern(pattern)) {
            wrong
        } else if reads_stream && !self.types.is_empty() {
            "a worker does not read the stream itself, so it cannot use `subject`, `replay` or `accept_gap`; remove \
             them"
                .to_owned()
        } else if self.types.is_empty() && needs_worker {
            "only a worker has `run_batches`, `inbox`, `max_silence`, `another_handler`, `fair`, `group`, \
             `start_at_first` and limits, expected for example `.worker_for(\"order.*\")`"
                .to_owned()
        } else if let Some(time) =
            self.max_silence.filter(|time| !(DEFAULT_SILENCE_TIMEOUT..=MAX_SILENCE_TIMEOUT).contains(time))
        {
            format!("`max_silence` is {time:?}, expected {DEFAULT_SILENCE_TIMEOUT:?} to an hour")
        } else if let Some(size) = self.batch.filter(|size| !(1..=MAX_COUNT).contains(size)) {
            format!("the size of `run_batches` is {size}, expected 1 to {MAX_COUNT}")
        } else if let Some(size) = self.group.filter(|size| !(1..=MAX_COUNT).contains(size)) {
            format!("`group` is {size}, expected 1 to {MAX_COUNT}")
        } else if self.group.is_some() && self.handler_limits.counts_calls() {
            "a handler with `rate` or `max_running` has `group`, but these limits need one transaction for each event; \
             remove `group`"
                .to_owned()
        } else if !names_stream && self.types.is_empty() {
            "neither a subject nor a stream is set, expected for example `.subject(\"outbox.order.>\")`".to_owned()
        } else if !(1..=MAX_LANES).contains(&self.limits.lanes) {
            format!("`lanes` is {}, expected 1 to {MAX_LANES}", self.limits.lanes)
        } else if self.time_limit().is_zero() || self.time_limit() > MAX_HANDLER_TIMEOUT {
            format!("`timeout` is {:?}, expected more than 0 and at most a day", self.time_limit())
        } else if let Some(time) = retry_for.filter(|time| time.as_millis() == 0 || *time > MAX_RETRY_PERIOD) {
            format!("`retry_for` is {time:?}, expected a millisecond to a year")
        } else if let Some(time) = backoff.filter(|time| time.as_millis() == 0 || *time > MAX_RETRY_DELAY) {
            format!("`backoff` is {time:?}, expected a millisecond to 30 days")
        } else if self.attempts == Some(0) {
            "`attempts` is 0, expected at least 1".to_owned()
        } else {
            return self.handler_limits.read().map(drop);
        };
        Err(Fault::new(SETTINGS, wrong))
    }

    /// Returns whether any setting is made that applies to the whole worker, and so belongs on its first handler.
    fn has_common_settings(&self) -> bool {
        let Retries { retry_for, backoff, on_dead, .. } = self.limits.retries;
        let has_retries = self.attempts.is_some() || retry_for.or(backoff).is_some() || on_dead == OnDead::Pass;
        let has_limits = self.limits.lanes != DEFAULT_LANES || has_retries || self.is_fair;
        let has_options = self.has_inbox || self.start.is_some() || self.max_silence.is_some() || self.stop.is_some();
        !self.name.is_empty() || self.stream.is_some() || has_limits || has_options
    }
}

/// Says what is wrong with the name of a consumer.
fn wrong_name(name: &str) -> Option<String> {
    let bytes = name.len();
    if !(1..=MAX_NAME_LEN).contains(&bytes) {
        Some(format!(
            "the consumer's name has {bytes} bytes, expected 1 to {MAX_NAME_LEN}, such as `.named(\"billing\")`"
        ))
    } else if name.contains('\0') {
        Some(format!("the consumer's name is {name:?}, expected one without a zero byte"))
    } else {
        None
    }
}

/// Says what is wrong with a type or pattern. A mistake is refused, since the consumer would silently
/// miss the events that it was meant for.
fn wrong_pattern(pattern: &str) -> Option<String> {
    if pattern.len() > MAX_PATTERN_LEN {
        return Some(format!("a type has {} bytes, expected at most {MAX_PATTERN_LEN}", pattern.len()));
    }
    let wrong = check_pattern(pattern).err()?;
    Some(format!("the type {pattern:?} {wrong}; {}", wrong.hint()))
}
