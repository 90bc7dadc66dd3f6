//! Explains, in the output of `waljet dev`, why an event has not been processed by a consumer or a target (a webhook
//! endpoint) after a few seconds. Without these notices, a developer would see an event and then nothing.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use waljet_config::Config;
use waljet_fault::hint::command;
use waljet_fault::{Hint, counted, hint};
use waljet_ops::trace::{self, EffectStep, Effects, EventNames, StepState};
use waljet_postgres::installation::{Installation, Pending};

/// An event is first checked at this age. By then, the dispatcher has recorded why the event is waiting.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(2);
/// An event that waits for no known reason may only be slow, so it is reported only after this long.
const SLOW_THRESHOLD: Duration = Duration::from_secs(10);
/// How often the watched events are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of watched events. In a larger burst, the first events are enough to show the reason.
const MAX_WATCHED: usize = 200;

/// Why an event has had no effect.
#[derive(Debug)]
pub struct Notice<'a> {
    /// The event.
    pub event: &'a EventNames,
    /// The consumer or target at which it waits; `None` if nobody wants it.
    pub waits_at: Option<&'a EffectStep>,
}

struct Watched {
    sequence: u64,
    since: Instant,
    /// The consumers and targets for which a notice was already shown.
    reported: Vec<String>,
}

/// The recently stored events that are being watched.
#[derive(Default)]
pub(super) struct Watch(RefCell<VecDeque<Watched>>);

impl Watch {
    pub(super) fn add(&self, sequence: u64) {
        let mut watched = self.0.borrow_mut();
        if watched.len() < MAX_WATCHED {
            watched.push_back(Watched { sequence, since: Instant::now(), reported: Vec::new() });
        }
    }

    /// Gives each notice to `show`, once.
    pub(super) async fn run(&self, config: &Config, show: &dyn Fn(&Notice<'_>)) -> Infallible {
        loop {
            sleep(CHECK_INTERVAL).await;
            let count = self.0.borrow().iter().take_while(|event| event.since.elapsed() >= FIRST_CHECK_DELAY).count();
            let due: Vec<Watched> = self.0.borrow_mut().drain(..count).collect();
            let sequences: Vec<u64> = due.iter().map(|event| event.sequence).collect();
            // If the lookup fails, its empty result is not complete, so the events are kept for the next check. Other
            // tasks report an unresponsive server.
            let found = trace::stored(config, &sequences).await.unwrap_or_default();
            let mut unexplained = Vec::new();
            for mut event in due {
                let known = found.by_sequence.get(&event.sequence);
                let is_explained = known.is_none_or(|(names, effects)| event.explain(names, effects, show));
                if !(is_explained && found.is_complete) {
                    unexplained.push(event);
                }
            }
            unexplained.into_iter().rev().for_each(|event| self.0.borrow_mut().push_front(event));
        }
    }
}

impl Watched {
    /// Shows the notices that are due for an event. Returns `false` if it has to be checked again, because it waits
    /// somewhere for no known reason yet. Failed attempts are logged elsewhere.
    fn explain(&mut self, event: &EventNames, effects: &Effects, show: &dyn Fn(&Notice<'_>)) -> bool {
        if effects.unwanted.is_some() {
            show(&Notice { event, waits_at: None });
        }
        let mut is_explained = true;
        for step in effects.consumers.iter().chain(&effects.targets) {
            if step.state != StepState::Waiting || self.reported.contains(&step.name) {
                continue;
            }
            if step.hint.is_some() || self.since.elapsed() >= SLOW_THRESHOLD {
                show(&Notice { event, waits_at: Some(step) });
                self.reported.push(step.name.clone());
            } else {
                is_explained = false;
            }
        }
        is_explained
    }
}

/// Describes state left over from earlier events. Tools that reset a project's tables leave the `waljet` schema alone.
/// Aggregate ids then restart, and a new order would wait behind the dead letter of an old one with the same id.
pub(super) async fn leftovers(config: &Config) -> Option<Hint> {
    let source = &config.relay.source;
    let pending = Installation::open(&source.connect, source).await.ok()?.pending().await.ok()?;
    let Pending { dead_letters, waiting, timers } = pending;
    (pending != Pending::default()).then(|| {
        hint!(
            "left from earlier: {}, {} waiting, and {}; if you have reset your own tables, remove these, too: {}",
            counted(dead_letters, "dead letter"),
            counted(waiting, "event"),
            counted(timers, "timer"),
            command("reset --yes")
        )
    })
}
