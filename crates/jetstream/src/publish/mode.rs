//! Chooses the mode of the next generation.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use waljet_fault::Code;
use waljet_pipeline::PublisherMode;

use crate::error;
use crate::options::ModeChoice;

/// After this many generations in a row that were refused because of the expected sequence and stored nothing, the
/// stream probably has another publisher.
const FENCES_BEFORE_SERIAL: u32 = 3;
/// After this many acknowledgements without another publisher, the stream counts as exclusive again.
const CLEAN_BEFORE_CHAIN: u32 = 1024;
/// After this many batch generations in a row that failed for no clear reason and stored nothing, batches count as
/// unusable here.
const UNCLEAR_BEFORE_FALLBACK: u32 = 3;

/// Chain mode is used again only after no other publisher was seen for this long, because each of its messages could
/// come between two of ours. Unusable batches are also tried again after this time.
const QUIET: Duration = Duration::from_secs(600);

/// After a replay, chain mode waits for this long. A replay announces itself, so its copies say little about other
/// publishers.
const QUIET_AFTER_COPIES: Duration = Duration::from_secs(30);

/// Failures of a batch generation that have no clear reason.
const UNCLEAR: [Code; 4] = [error::BATCH, error::DUPLICATE_IN_PROCESS, error::UNEXPECTED_ANSWER, error::ACK_TIMEOUT];

/// Chooses between atomic, fast, chain, lanes and serial.
#[derive(Debug)]
pub(crate) struct ModeChooser {
    choice: ModeChoice,
    /// The number of generations in a row that were refused because of the expected sequence and stored nothing.
    fences: u32,
    /// Whether automatic mode has changed from chain to serial.
    fallen_back: bool,
    /// The number of acknowledgements in serial mode without messages of others in between.
    clean: u32,
    /// Until when chain mode is not used, because another publisher was seen.
    quiet_until: Option<Instant>,
    /// The number of batch generations in a row that failed for no clear reason and stored nothing.
    unclear: u32,
    /// When automatic mode stopped using batches.
    slow_since: Option<Instant>,
    stream: Traits,
    /// The mode without batches, if the stream is declared as shared. Chain mode is never used then.
    pub(crate) shared_fallback: Option<PublisherMode>,
    /// Whether a replay publishes to the stream.
    pub(crate) replays: watch::Receiver<bool>,
}

/// The properties of the stream that determine the modes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traits {
    /// Whether it is declared as shared or stores subjects of others, so that it is meant to have other publishers.
    pub(crate) shared: bool,
    /// Whether it accepts batches.
    pub(crate) batches: bool,
}

impl ModeChooser {
    pub(crate) fn new(choice: ModeChoice) -> Self {
        Self {
            choice,
            fences: 0,
            fallen_back: false,
            clean: 0,
            quiet_until: None,
            unclear: 0,
            slow_since: None,
            stream: Traits::default(),
            shared_fallback: None,
            replays: watch::channel(false).1,
        }
    }

    /// Returns the mode of the next generation.
    pub(crate) fn next(&mut self, stream: Traits, now: Instant) -> PublisherMode {
        self.stream = stream;
        match self.choice {
            ModeChoice::Atomic => PublisherMode::Atomic,
            ModeChoice::Fast => PublisherMode::Fast,
            ModeChoice::Chain if self.shared_fallback.is_some() => PublisherMode::Serial,
            ModeChoice::Chain => PublisherMode::Chain,
            ModeChoice::Lanes => PublisherMode::Lanes,
            ModeChoice::Serial => PublisherMode::Serial,
            ModeChoice::Auto if self.batches_work(now) => {
                self.slow_since = None;
                PublisherMode::Fast
            }
            ModeChoice::Auto if stream.shared => self.shared_fallback.unwrap_or(PublisherMode::Lanes),
            ModeChoice::Auto => {
                self.follow_replays(now);
                if self.is_clean(now) {
                    self.fallen_back = false;
                    self.clean = 0;
                    self.fences = 0;
                }
                if self.fallen_back { PublisherMode::Serial } else { PublisherMode::Chain }
            }
        }
    }

    /// Notes that a generation was refused because of the expected sequence. If this is repeated, there must be another
    /// publisher.
    pub(crate) fn fence(&mut self, stored: u64) {
        self.fences = if stored == 0 { self.fences + 1 } else { 1 };
        if self.fences >= FENCES_BEFORE_SERIAL {
            self.fall_back();
        }
    }

    /// Notes how a batch generation ended, and its number of acknowledgements.
    pub(crate) fn batches_ended(&mut self, code: Code, acknowledged: u64, now: Instant) {
        if acknowledged > 0 {
            self.unclear = 0;
        }
        if UNCLEAR.contains(&code) {
            self.unclear += 1;
        }
        if self.unclear >= UNCLEAR_BEFORE_FALLBACK || code == error::STREAM_NO_BATCHES {
            self.unclear = 0;
            self.slow_since = Some(now);
        }
    }

    /// Notes that another publisher wrote to the stream.
    pub(crate) fn other_publisher(&mut self, now: Instant) {
        self.wait_until(now + QUIET);
    }

    /// Notes that the last message of the stream is a copy that a replay published.
    pub(crate) fn copies(&mut self, now: Instant) {
        self.wait_until(now + QUIET_AFTER_COPIES);
    }

    /// Returns whether a replay has run since the last call, and notes its copies.
    pub(crate) fn follow_replays(&mut self, now: Instant) -> bool {
        let has_run = {
            let runs = self.replays.borrow_and_update();
            *runs || runs.has_changed()
        };
        if has_run {
            self.copies(now);
        }
        has_run
    }

    /// Returns whether a generation in this mode has to end at once, because a replay waits for that.
    pub(crate) fn hinders_replay(&self, mode: PublisherMode) -> bool {
        mode == PublisherMode::Chain && self.choice == ModeChoice::Auto && *self.replays.borrow()
    }

    fn wait_until(&mut self, time: Instant) {
        self.quiet_until = self.quiet_until.max(Some(time));
        self.fall_back();
    }

    /// Notes an acknowledgement in serial mode without messages of others before it.
    pub(crate) fn clean_ack(&mut self) {
        self.clean = self.clean.saturating_add(1);
    }

    /// Returns the better mode for which a generation in mode `now_in` should end.
    pub(crate) fn wants(&self, now_in: PublisherMode, now: Instant) -> Option<PublisherMode> {
        if self.choice != ModeChoice::Auto {
            return None;
        }
        if now_in != PublisherMode::Fast && self.batches_work(now) {
            return Some(PublisherMode::Fast);
        }
        let chain = now_in == PublisherMode::Serial && self.fallen_back && !self.stream.shared && self.is_clean(now);
        chain.then_some(PublisherMode::Chain)
    }

    fn batches_work(&self, now: Instant) -> bool {
        let slow = self.slow_since.is_some_and(|since| now.saturating_duration_since(since) < QUIET);
        self.stream.batches && !slow
    }

    fn is_clean(&self, now: Instant) -> bool {
        let quiet = self.quiet_until.is_none_or(|until| now >= until);
        quiet && self.clean >= CLEAN_BEFORE_CHAIN && !*self.replays.borrow()
    }

    fn fall_back(&mut self) {
        self.fallen_back = true;
        self.clean = 0;
        self.fences = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Traits = Traits { shared: false, batches: false };
    const SHARED: Traits = Traits { shared: true, batches: false };

    #[test]
    fn three_refused_generations_lead_to_serial_and_later_acks_back_to_chain() {
        let now = Instant::now();
        let mut modes = ModeChooser::new(ModeChoice::Auto);
        for _ in 0..2 {
            modes.fence(0);
            assert_eq!(modes.next(OWN, now), PublisherMode::Chain);
        }
        modes.fence(0);
        assert_eq!(modes.next(OWN, now), PublisherMode::Serial);
        (1..CLEAN_BEFORE_CHAIN).for_each(|_| modes.clean_ack());
        assert_eq!(modes.wants(PublisherMode::Serial, now), None);
        modes.clean_ack();
        assert_eq!(modes.wants(PublisherMode::Serial, now), Some(PublisherMode::Chain));
        assert_eq!(modes.next(OWN, now), PublisherMode::Chain);
        assert_eq!(modes.wants(PublisherMode::Chain, now), None);
    }

    #[test]
    fn a_refusal_after_progress_restarts_the_count() {
        let mut modes = ModeChooser::new(ModeChoice::Auto);
        for _ in 0..10 {
            modes.fence(0);
            modes.fence(5);
            assert_eq!(modes.next(OWN, Instant::now()), PublisherMode::Chain);
        }
    }

    #[test]
    fn another_publisher_leads_to_serial_until_it_was_silent_for_long() {
        let now = Instant::now();
        let mut modes = ModeChooser::new(ModeChoice::Auto);
        modes.other_publisher(now);
        assert_eq!(modes.next(OWN, now), PublisherMode::Serial);
        (0..CLEAN_BEFORE_CHAIN * 2).for_each(|_| modes.clean_ack());
        assert_eq!(modes.wants(PublisherMode::Serial, now), None);
        assert_eq!(modes.wants(PublisherMode::Serial, now + QUIET), Some(PublisherMode::Chain));
        modes.other_publisher(now + QUIET);
        assert_eq!(modes.wants(PublisherMode::Serial, now + QUIET), None);
    }

    #[test]
    fn copies_of_a_replay_delay_chain_mode_only_for_seconds() {
        let now = Instant::now();
        let mut modes = ModeChooser::new(ModeChoice::Auto);
        modes.copies(now);
        assert_eq!(modes.next(OWN, now), PublisherMode::Serial);
        (0..CLEAN_BEFORE_CHAIN).for_each(|_| modes.clean_ack());
        assert_eq!(modes.wants(PublisherMode::Serial, now), None);
        assert_eq!(modes.wants(PublisherMode::Serial, now + QUIET_AFTER_COPIES), Some(PublisherMode::Chain));
        // Another publisher causes a longer delay.
        modes.other_publisher(now);
        modes.copies(now);
        (0..CLEAN_BEFORE_CHAIN).for_each(|_| modes.clean_ack());
        assert_eq!(modes.wants(PublisherMode::Serial, now + QUIET_AFTER_COPIES), None);
    }

    #[test]
    fn a_shared_stream_without_batches_uses_lanes_and_a_configured_mode_is_kept() {
        let now = Instant::now();
        assert_eq!(ModeChooser::new(ModeChoice::Auto).next(SHARED, now), PublisherMode::Lanes);
        assert_eq!(ModeChooser::new(ModeChoice::Lanes).next(OWN, now), PublisherMode::Lanes);
        let mut chain = ModeChooser::new(ModeChoice::Chain);
        chain.other_publisher(now);
        assert_eq!(chain.next(Traits { batches: true, ..SHARED }, now), PublisherMode::Chain);
        let mut serial = ModeChooser::new(ModeChoice::Serial);
        (0..5000).for_each(|_| serial.clean_ack());
        assert_eq!(serial.next(Traits { batches: true, ..OWN }, now), PublisherMode::Serial);
        assert_eq!(serial.wants(PublisherMode::Serial, now), None);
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
            modes.other_publisher(now);
            assert_eq!(modes.next(Traits { batches, ..SHARED }, now), expected);
            (0..CLEAN_BEFORE_CHAIN).for_each(|_| modes.clean_ack());
            assert_eq!(modes.wants(expected, now + QUIET), None);
        }
    }

    #[test]
    fn batches_are_used_if_supported_also_with_other_publishers() {
        let now = Instant::now();
        for shared in [false, true] {
            let mut modes = ModeChooser::new(ModeChoice::Auto);
            modes.other_publisher(now);
            assert_eq!(modes.next(Traits { shared, batches: true }, now), PublisherMode::Fast);
        }
    }

    #[test]
    fn after_three_unclear_failures_batches_are_not_used_for_a_while() {
        let now = Instant::now();
        let with = Traits { batches: true, ..OWN };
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
        assert_eq!(modes.wants(PublisherMode::Chain, now), None);
        assert_eq!(modes.wants(PublisherMode::Chain, now + QUIET), Some(PublisherMode::Fast));
        assert_eq!(modes.next(with, now + QUIET), PublisherMode::Fast);
    }

    #[test]
    fn a_leader_without_batches_ends_their_use_at_once() {
        let now = Instant::now();
        let with = Traits { batches: true, ..OWN };
        let mut modes = ModeChooser::new(ModeChoice::Auto);
        modes.batches_ended(error::STREAM_NO_BATCHES, 0, now);
        assert_eq!(modes.next(with, now), PublisherMode::Chain);
        assert_eq!(modes.next(Traits { shared: true, ..with }, now), PublisherMode::Lanes);
        assert_eq!(modes.next(with, now + QUIET), PublisherMode::Fast);
    }
}
