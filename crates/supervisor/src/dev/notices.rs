//! Finds the events that have had no effect after a moment, and the reason. Without a line for them, a developer would
//! see an event and then nothing.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use waljet_config::Config;
use waljet_fault::hint::command;
use waljet_fault::{Hint, hint};
use waljet_ops::counted;
use waljet_ops::trace::{self, Effects, Names, Step, StepState};
use waljet_postgres::installation::{Installation, Pending};

/// An event is looked at when it is this old. By then, the dispatcher has stored why it waits.
const FIRST_LOOK: Duration = Duration::from_secs(2);
/// If nothing is known to hold it back, it is only slow. That is worth a line after this time.
const SLOW: Duration = Duration::from_secs(10);
/// The pause between two looks.
const PAUSE: Duration = Duration::from_secs(1);
/// So many events are watched. Of a larger burst, the first ones show the reason.
const MOST_WATCHED: usize = 200;

/// Why an event has had no effect.
#[derive(Debug)]
pub struct Notice<'a> {
    /// The event.
    pub event: &'a Names,
    /// The consumer or target at which it waits; `None` if nobody wants it.
    pub waits_at: Option<&'a Step>,
}

struct Watched {
    sequence: u64,
    since: Instant,
    /// The consumers and targets that had their line.
    told: Vec<String>,
}

/// The events that the stream has stored lately.
#[derive(Default)]
pub(super) struct Watch(RefCell<VecDeque<Watched>>);

impl Watch {
    pub(super) fn add(&self, sequence: u64) {
        let mut watched = self.0.borrow_mut();
        if watched.len() < MOST_WATCHED {
            watched.push_back(Watched { sequence, since: Instant::now(), told: Vec::new() });
        }
    }

    /// Gives each notice to `show`, once.
    pub(super) async fn run(&self, config: &Config, show: &dyn Fn(&Notice<'_>)) -> Infallible {
        loop {
            sleep(PAUSE).await;
            let count = self.0.borrow().iter().take_while(|event| event.since.elapsed() >= FIRST_LOOK).count();
            let due: Vec<Watched> = self.0.borrow_mut().drain(..count).collect();
            let sequences: Vec<u64> = due.iter().map(|event| event.sequence).collect();
            // The parts report a server that does not answer. The events then stay for the next look.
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
    /// Returns whether everything is said about the event. A failed attempt has its own line already.
    fn explain(&mut self, event: &Names, effects: &Effects, show: &dyn Fn(&Notice<'_>)) -> bool {
        if effects.unwanted.is_some() {
            show(&Notice { event, waits_at: None });
        }
        let mut is_explained = true;
        for step in effects.consumers.iter().chain(&effects.targets) {
            if step.state != StepState::Waiting || self.told.contains(&step.name) {
                continue;
            }
            if step.hint.is_some() || self.since.elapsed() >= SLOW {
                show(&Notice { event, waits_at: Some(step) });
                self.told.push(step.name.clone());
            } else {
                is_explained = false;
            }
        }
        is_explained
    }
}

/// Says what is left of earlier events. Tools that reset a project's tables leave schema `waljet` as it is. The ids of
/// aggregates then begin again, and a new order would wait behind the dead letter of an old one.
pub(super) async fn leftovers(config: &Config) -> Option<Hint> {
    let source = &config.relay.source;
    let pending = Installation::open(&source.connect, source).await.ok()?.pending().await.ok()?;
    let Pending { dead_letters, waiting, timers } = pending;
    (pending != Pending::default()).then(|| {
        hint!(
            "left from earlier: {}, {} waiting, and {}; if your own tables begin anew, forget these, too: {}",
            counted(dead_letters, "dead letter"),
            counted(waiting, "event"),
            counted(timers, "timer"),
            command("reset --yes")
        )
    })
}
