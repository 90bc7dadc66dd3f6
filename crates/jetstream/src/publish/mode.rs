//! Chooses the publisher mode of the next generation (a publishing session that lasts until the first failure).
//!
//! The mode decides how messages stay in order:
//!
//! - `fast` and `atomic` send batches that the server keeps in order.
//! - `chain` pipelines single messages, each of which names the stream's expected last sequence. If the stream is at
//!   another sequence, NATS rejects the message: a *fencing failure*. So `chain` needs to be the only publisher.
//! - `lanes` has one message per ordering key in flight, and `serial` one in total.
//!
//! `auto` prefers `fast`, then `chain`. It falls back to a slower mode after repeated batch or fencing failures, or
//! when it detects another publisher, and tries the faster mode again after a cooldown. A *replay* is another process
//! that publishes copies of old events to the stream.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use waljet_fault::Code;
use waljet_pipeline::PublisherMode;

use crate::error;
use crate::options::ModeChoice;

/// After this many consecutive generations that ended in a fencing failure without storing anything, the stream
/// probably has another publisher.
const FENCES_BEFORE_SERIAL: u32 = 3;
/// After this many acknowledgements without another publisher, the stream counts as exclusive again.
const CLEAN_BEFORE_CHAIN: u32 = 1024;
/// After this many batch generations in a row that failed for no clear reason and stored nothing, batches count as
/// unusable here.
const UNCLEAR_BEFORE_FALLBACK: u32 = 3;

/// How long `chain` mode is avoided after another publisher was last seen: any foreign message between two of ours
/// causes a fencing failure. Batches are avoided for the same period after they have failed repeatedly.
const COOLDOWN_PERIOD: Duration = Duration::from_secs(600);

/// How long after a replay `chain` mode is tried again. This is short, because a replay announces itself, so its copies
/// are no evidence of other publishers.
const REPLAY_COOLDOWN_PERIOD: Duration = Duration::from_secs(30);

/// Failures of a batch generation that have no clear reason.
const UNCLEAR_FAILURE_CODES: [Code; 4] =
    [error::BATCH, error::DUPLICATE_IN_PROCESS, error::UNEXPECTED_RESPONSE, error::ACK_TIMEOUT];

/// Remembers recent failures and signs of other publishers, from which `auto` chooses the mode.
#[derive(Debug)]
pub(crate) struct ModeChooser {
    choice: ModeChoice,
    /// The number of consecutive generations that ended in a fencing failure without storing anything.
    fencing_failures: u32,
    /// Whether automatic mode has changed from chain to serial.
    fallen_back: bool,
    /// The number of acknowledgements in serial mode without messages of others in between.
    clean_acks: u32,
    /// Until when chain mode is not used, because another publisher was seen.
    chain_paused_until: Option<Instant>,
    /// The number of batch generations in a row that failed for no clear reason and stored nothing.
    unclear_failures: u32,
    /// When automatic mode stopped using batches.
    batches_failed_at: Option<Instant>,
    /// Whether automatic mode avoids batches for good, because each would have only one message.
    has_given_up_batches: bool,
    stream: StreamTraits,
    /// The mode to use instead of `chain` if the stream is declared as shared; `None` if it is not.
    pub(crate) shared_fallback: Option<PublisherMode>,
    /// Whether `serial` replaces `lanes`, because each message must get a certain sequence.
    pub(crate) keeps_total_order: bool,
    /// Whether a replay publishes to the stream.
    pub(crate) replays: watch::Receiver<bool>,
}

/// The properties of the stream that determine the modes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StreamTraits {
    /// See [`Sharing::expects_other_publishers`](waljet_pipeline::Sharing::expects_other_publishers).
    pub(crate) expects_other_publishers: bool,
    /// Whether it accepts batches.
    pub(crate) batches: bool,
    /// Whether it republishes its messages. A stream that stores such a copy would obey its fencing header, and reject
    /// it.
    pub(crate) republishes: bool,
}

impl ModeChooser {
    pub(crate) fn new(choice: ModeChoice) -> Self {
        Self {
            choice,
            fencing_failures: 0,
            fallen_back: false,
            clean_acks: 0,
            chain_paused_until: None,
            unclear_failures: 0,
            batches_failed_at: None,
            has_given_up_batches: false,
            stream: StreamTraits::default(),
            shared_fallback: None,
            keeps_total_order: false,
            replays: watch::channel(false).1,
        }
    }

    /// Returns the mode of the next generation.
    pub(crate) fn next(&mut self, stream: StreamTraits, now: Instant) -> PublisherMode {
        self.note_batches(stream.batches);
        self.stream = stream;
        let mode = match self.choice {
            ModeChoice::Atomic => PublisherMode::Atomic,
            ModeChoice::Fast => PublisherMode::Fast,
            ModeChoice::Chain if self.shared_fallback.is_some() => PublisherMode::Serial,
            ModeChoice::Chain => PublisherMode::Chain,
            ModeChoice::Lanes => PublisherMode::Lanes,
            ModeChoice::Serial => PublisherMode::Serial,
            ModeChoice::Auto if self.batches_work(now) => {
                self.batches_failed_at = None;
                PublisherMode::Fast
            }
            ModeChoice::Auto if stream.expects_other_publishers => self.shared_fallback.unwrap_or(PublisherMode::Lanes),
            ModeChoice::Auto => {
                self.follow_replays(now);
                if self.is_sole_publisher(now) {
                    self.fallen_back = false;
                    self.clean_acks = 0;
                    self.fencing_failures = 0;
                }
                if self.fallen_back { PublisherMode::Serial } else { PublisherMode::Chain }
            }
        };
        match mode {
            PublisherMode::Lanes if self.keeps_total_order => PublisherMode::Serial,
            PublisherMode::Chain if stream.republishes => PublisherMode::Serial,
            mode => mode,
        }
    }

    /// Notes whether the stream accepts batches. Failures from before they were enabled say nothing about them.
    pub(crate) fn note_batches(&mut self, are_accepted: bool) {
        if !std::mem::replace(&mut self.stream.batches, are_accepted) {
            self.batches_failed_at = None;
        }
    }

    /// Replaces batches of one message by `lanes` mode, and returns `true`, if `auto` would choose that mode without
    /// batches.
    pub(crate) fn give_up_batches(&mut self) -> bool {
        self.has_given_up_batches = self.choice == ModeChoice::Auto
            && self.stream.expects_other_publishers
            && self.shared_fallback != Some(PublisherMode::Serial)
            && !self.keeps_total_order;
        self.has_given_up_batches
    }

    /// Returns whether a generation in `mode` must end, because the stream no longer accepts its batches.
    pub(crate) fn has_lost_batches(&self, mode: PublisherMode) -> bool {
        mode == PublisherMode::Fast && !self.stream.batches
    }

    /// Records a fencing failure after `stored` messages. Repeated failures without progress imply another publisher.
    pub(crate) fn note_fencing_failure(&mut self, stored: u64) {
        self.fencing_failures = if stored == 0 { self.fencing_failures + 1 } else { 1 };
        if self.fencing_failures >= FENCES_BEFORE_SERIAL {
            self.fall_back();
        }
    }

    /// Notes how a generation in fast mode ended. After repeated unclear failures, `auto` avoids batches for a while.
    pub(crate) fn batches_ended(&mut self, code: Code, acknowledged: u64, now: Instant) {
        if acknowledged > 0 {
            self.unclear_failures = 0;
        }
        if UNCLEAR_FAILURE_CODES.contains(&code) {
            self.unclear_failures += 1;
        }
        if self.unclear_failures >= UNCLEAR_BEFORE_FALLBACK || code == error::STREAM_NO_BATCHES {
            self.unclear_failures = 0;
            self.batches_failed_at = Some(now);
        }
    }

    /// Notes that another publisher wrote to the stream.
    pub(crate) fn note_other_publisher(&mut self, now: Instant) {
        self.avoid_chain_until(now + COOLDOWN_PERIOD);
    }

    /// Notes that the last message of the stream is a copy that a replay published.
    pub(crate) fn note_replay_copies(&mut self, now: Instant) {
        self.avoid_chain_until(now + REPLAY_COOLDOWN_PERIOD);
    }

    /// Returns whether a replay is running or has run since the last call. If so, it pauses `chain` mode for a while.
    pub(crate) fn follow_replays(&mut self, now: Instant) -> bool {
        let has_run = {
            let runs = self.replays.borrow_and_update();
            *runs || runs.has_changed()
        };
        if has_run {
            self.note_replay_copies(now);
        }
        has_run
    }

    /// Returns whether a generation in `mode` must end at once, because a replay is waiting for the relay to leave
    /// `chain` mode.
    pub(crate) fn blocks_replay(&self, mode: PublisherMode) -> bool {
        mode == PublisherMode::Chain && self.choice == ModeChoice::Auto && *self.replays.borrow()
    }

    /// Falls back from `chain` to `serial` mode, at least until `time`.
    fn avoid_chain_until(&mut self, time: Instant) {
        self.chain_paused_until = self.chain_paused_until.max(Some(time));
        self.fall_back();
    }

    /// Notes an acknowledgement in serial mode without messages of others before it.
    pub(crate) fn clean_ack(&mut self) {
        self.clean_acks = self.clean_acks.saturating_add(1);
    }

    /// Returns a faster mode than `current_mode`, if `auto` should switch to it now.
    pub(crate) fn faster_mode(&self, current_mode: PublisherMode, now: Instant) -> Option<PublisherMode> {
        if self.choice != ModeChoice::Auto {
            return None;
        }
        if current_mode != PublisherMode::Fast && self.batches_work(now) {
            return Some(PublisherMode::Fast);
        }
        let can_return_to_chain = current_mode == PublisherMode::Serial
            && self.fallen_back
            && !self.stream.expects_other_publishers
            && !self.stream.republishes
            && self.is_sole_publisher(now);
        can_return_to_chain.then_some(PublisherMode::Chain)
    }

    /// Returns whether the stream accepts batches, and they have not failed recently.
    fn batches_work(&self, now: Instant) -> bool {
        let has_failed_recently =
            self.batches_failed_at.is_some_and(|since| now.saturating_duration_since(since) < COOLDOWN_PERIOD);
        self.stream.batches && !has_failed_recently && !self.has_given_up_batches
    }

    /// Returns whether the relay appears to be the only publisher again, so that `chain` mode can be used.
    fn is_sole_publisher(&self, now: Instant) -> bool {
        let is_pause_over = self.chain_paused_until.is_none_or(|until| now >= until);
        is_pause_over && self.clean_acks >= CLEAN_BEFORE_CHAIN && !*self.replays.borrow()
    }

    /// Switches `auto` from `chain` to `serial` mode, and resets the counters that decide the next switch.
    fn fall_back(&mut self) {
        self.fallen_back = true;
        self.clean_acks = 0;
        self.fencing_failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: StreamTraits = StreamTraits { expects_other_publishers: false, batches: false, republishes: false };
    const SHARED: StreamTraits = StreamTraits { expects_other_publishers: true, ..OWN };

    #[test]
    fn three_refused_generations_lead_to_serial_and_later_acks_back_to_chain() {
        let now = Instant::now();
        let mut modes = ModeChooser::new(ModeChoice::Auto);
        for _ in 0..2 {
            modes.note_fencing_failure(0);
            assert_eq!(modes.next(OWN, now), PublisherMode::Chain);
        }
        modes.note_fencing_failure(0);
        assert_eq!(modes.next(OWN, now), PublisherMode::Serial);
        (1..CLEAN_BEFORE_CHAIN).for_each(|_| modes.clean_ack());
        assert_eq!(modes.faster_mode(PublisherMode::Serial, now), None);
        modes.clean_ack();
        assert_eq!(modes.faster_mode(PublisherMode::Serial, now), Some(PublisherMode::Chain));
        assert_eq!(modes.next(OWN, now), PublisherMode::Chain);
        assert_eq!(modes.faster_mode(PublisherMode::Chain, now), None);
    }

    #[test]
    fn a_refusal_after_progress_restarts_the_count() {
        let mut modes = ModeChooser::new(ModeChoice::Auto);
        for _ in 0..10 {
            modes.note_fencing_failure(0);
            modes.note_fencing_failure(5);
            assert_eq!(modes.next(OWN, Instant::now()), PublisherMode::Chain);
        }
    }

    #[test]
    fn another_publisher_leads_to_serial_until_it_was_silent_for_long() {
        let now = Instant::now();
        let mut modes = ModeChooser::new(ModeChoice::Auto);
        modes.note_other_publisher(now);
        assert_eq!(modes.next(OWN, now), PublisherMode::Serial);
        (0..CLEAN_BEFORE_CHAIN * 2).for_each(|_| modes.clean_ack());
        assert_eq!(modes.faster_mode(PublisherMode::Serial, now), None);
        assert_eq!(modes.faster_mode(PublisherMode::Serial, now + COOLDOWN_PERIOD), Some(PublisherMode::Chain));
        modes.note_other_publisher(now + COOLDOWN_PERIOD);
        assert_eq!(modes.faster_mode(PublisherMode::Serial, now + COOLDOWN_PERIOD), None);
    }

    #[test]
    fn copies_of_a_replay_delay_chain_mode_only_for_seconds() {
        let now = Instant::now();
        let mut modes = ModeChooser::new(ModeChoice::Auto);
        modes.note_replay_copies(now);
        assert_eq!(modes.next(OWN, now), PublisherMode::Serial);
        (0..CLEAN_BEFORE_CHAIN).for_each(|_| modes.clean_ack());
        assert_eq!(modes.faster_mode(PublisherMode::Serial, now), None);
        assert_eq!(modes.faster_mode(PublisherMode::Serial, now + REPLAY_COOLDOWN_PERIOD), Some(PublisherMode::Chain));
        // Another publisher causes a longer delay.
        modes.note_other_publisher(now);
        modes.note_replay_copies(now);
        (0..CLEAN_BEFORE_CHAIN).for_each(|_| modes.clean_ack());
        assert_eq!(modes.faster_mode(PublisherMode::Serial, now + REPLAY_COOLDOWN_PERIOD), None);
    }

    #[test]
    fn a_shared_stream_without_batches_uses_lanes_and_a_configured_mode_is_kept() {
        let now = Instant::now();
        assert_eq!(ModeChooser::new(ModeChoice::Auto).next(SHARED, now), PublisherMode::Lanes);
        assert_eq!(ModeChooser::new(ModeChoice::Lanes).next(OWN, now), PublisherMode::Lanes);
        let mut chain = ModeChooser::new(ModeChoice::Chain);
        chain.note_other_publisher(now);
        assert_eq!(chain.next(StreamTraits { batches: true, ..SHARED }, now), PublisherMode::Chain);
        let mut serial = ModeChooser::new(ModeChoice::Serial);
        (0..5000).for_each(|_| serial.clean_ack());
        assert_eq!(serial.next(StreamTraits { batches: true, ..OWN }, now), PublisherMode::Serial);
        assert_eq!(serial.faster_mode(PublisherMode::Serial, now), None);
        let mut fast = ModeChooser::new(ModeChoice::Fast);
        (0..9).for_each(|_| fast.batches_ended(error::BATCH, 0, now));
        assert_eq!(fast.next(OWN, now), PublisherMode::Fast);
    }

    #[test]
    fn a_stream_that_is_declared_as_shared_never_gets_a_chain() {
        let now = Instant::now();
        for (choice, fallback, batches, expected) in [
            (ModeChoice::Auto, PublisherMode::Lanes, false, PublisherMode::Lanes),
            (ModeChoice::Auto, PublisherMode::Serial, false, PublisherMode::Serial),
            (ModeChoice::Auto, PublisherMode::Serial, true, PublisherMode::Fast),
            (ModeChoice::Chain, PublisherMode::Lanes, true, PublisherMode::Serial),
        ] {
            let mut modes = ModeChooser { shared_fallback: Some(fallback), ..ModeChooser::new(choice) };
            modes.note_other_publisher(now);
            assert_eq!(modes.next(StreamTraits { batches, ..SHARED }, now), expected);
            (0..CLEAN_BEFORE_CHAIN).for_each(|_| modes.clean_ack());
            assert_eq!(modes.faster_mode(expected, now + COOLDOWN_PERIOD), None);
        }
    }

    #[test]
    fn batches_are_used_if_supported_also_with_other_publishers() {
        let now = Instant::now();
        for expects_other_publishers in [false, true] {
            let mut modes = ModeChooser::new(ModeChoice::Auto);
            modes.note_other_publisher(now);
            assert_eq!(
                modes.next(StreamTraits { expects_other_publishers, batches: true, ..OWN }, now),
                PublisherMode::Fast
            );
        }
    }

    #[test]
    fn after_three_unclear_failures_batches_are_not_used_for_a_while() {
        let now = Instant::now();
        let with = StreamTraits { batches: true, ..OWN };
        let mut modes = ModeChooser::new(ModeChoice::Auto);
        for _ in 0..10 {
            for acknowledged in [0, 0, 7] {
                modes.batches_ended(error::BATCH, acknowledged, now);
                assert_eq!(modes.next(with, now), PublisherMode::Fast);
            }
            modes.batches_ended(error::DISCONNECTED, 1, now);
        }
        (0..3).for_each(|_| modes.batches_ended(error::ACK_TIMEOUT, 0, now));
        assert_eq!(modes.next(with, now), PublisherMode::Chain);
        assert_eq!(modes.faster_mode(PublisherMode::Chain, now), None);
        assert_eq!(modes.faster_mode(PublisherMode::Chain, now + COOLDOWN_PERIOD), Some(PublisherMode::Fast));
        assert_eq!(modes.next(with, now + COOLDOWN_PERIOD), PublisherMode::Fast);
    }

    #[test]
    fn batches_of_one_message_are_given_up_only_for_lanes() {
        let now = Instant::now();
        let auto = || ModeChooser::new(ModeChoice::Auto);
        for (mut modes, stream, expected) in [
            (auto(), SHARED, PublisherMode::Lanes),
            (auto(), OWN, PublisherMode::Fast),
            (ModeChooser::new(ModeChoice::Fast), SHARED, PublisherMode::Fast),
            (ModeChooser { keeps_total_order: true, ..auto() }, SHARED, PublisherMode::Fast),
            (ModeChooser { shared_fallback: Some(PublisherMode::Serial), ..auto() }, SHARED, PublisherMode::Fast),
        ] {
            let stream = StreamTraits { batches: true, ..stream };
            assert_eq!(modes.next(stream, now), PublisherMode::Fast);
            assert_eq!(modes.give_up_batches(), expected == PublisherMode::Lanes);
            assert_eq!((modes.next(stream, now), modes.faster_mode(expected, now)), (expected, None));
        }
    }

    #[test]
    fn a_leader_without_batches_ends_their_use_at_once() {
        let now = Instant::now();
        let with = StreamTraits { batches: true, ..OWN };
        let mut modes = ModeChooser::new(ModeChoice::Auto);
        assert_eq!(modes.next(with, now), PublisherMode::Fast);
        modes.batches_ended(error::STREAM_NO_BATCHES, 0, now);
        assert_eq!(modes.next(with, now), PublisherMode::Chain);
        assert_eq!(modes.next(StreamTraits { expects_other_publishers: true, ..with }, now), PublisherMode::Lanes);
        assert_eq!(modes.next(with, now + COOLDOWN_PERIOD), PublisherMode::Fast);
    }
}
