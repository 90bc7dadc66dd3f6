//! The steps that the main loop takes for a scripted relay.

use std::collections::VecDeque;

use waljet_fault::{Code, Fault};
use waljet_pipeline::diagnosis::{Authority, Fact, Facts, Flags, Restoration, Step};
use waljet_pipeline::error::{CATCH_UP, REFILL_REFUSED, SLOT_ACTIVE, SLOT_MOVED, STREAM_WENT_BACK, WAL_REMOVED};
use waljet_pipeline::restore::RefillBlockReason;
use waljet_pipeline::restore::{LoopOptions, Refilled, Relay, main_loop};

/// A relay that stops at each of `gaps`, and logs the steps.
#[derive(Default)]
struct Script {
    gaps: VecDeque<Code>,
    failed_catch_ups: VecDeque<Code>,
    blocked: Option<RefillBlockReason>,
    unpositioned: Vec<String>,
    steps: Vec<&'static str>,
}

impl Relay for Script {
    type End = ();

    async fn publish(&mut self) -> Result<Vec<Fault>, ()> {
        self.gaps.pop_front().map(|code| vec![Fault::new(code, "what")]).ok_or(())
    }

    async fn observe(&mut self) -> Result<Facts, ()> {
        let unpositioned = self.unpositioned.clone();
        let restoration = Restoration { keeps_sequences: true, unpositioned, ..Restoration::default() };
        Ok(Facts { restoration: Fact::Known(restoration), ..Facts::default() })
    }

    async fn refill(&mut self, may_republish: bool) -> Result<Refilled, ()> {
        self.steps.push(if may_republish { "restore" } else { "refill" });
        Ok(Ok(self.blocked.map_or(Ok(()), Err)))
    }

    async fn catch_up(&mut self, _: &[Fault]) -> Result<Result<(), Vec<Fault>>, ()> {
        self.steps.push("catch-up");
        Ok(self.failed_catch_ups.pop_front().map_or(Ok(()), |code| Err(vec![Fault::new(code, "why")])))
    }

    async fn pause(&mut self, _: Step, _: &Fault) -> Result<bool, ()> {
        Ok(false)
    }

    async fn stand_by(&mut self, _: Step, _: &Fault) -> Result<(), ()> {
        self.steps.push("wait");
        Ok(())
    }
}

/// Returns the steps, and the code of the last fault if the loop stops at a gap.
async fn run(mut script: Script, authority: Authority, keeps_sequences: bool) -> (String, Option<Code>) {
    let flags = Flags { authority, keeps_sequences, ..Flags::default() };
    let options = LoopOptions { stream: "S".into(), flags, has_journal: true, max_attempts: 10 };
    let faults = main_loop(&mut script, &options).await.unwrap_or_default();
    (script.steps.join(" "), faults.last().map(|fault| fault.code))
}

#[tokio::test]
async fn the_same_gap_is_closed_again_only_after_another_relay_has_tried() {
    let script = |failed: &[Code]| Script {
        gaps: [SLOT_MOVED; 3].into(),
        failed_catch_ups: failed.iter().copied().collect(),
        ..Script::default()
    };
    let steps = "restore catch-up restore catch-up wait restore catch-up restore".to_owned();
    assert_eq!(run(script(&[CATCH_UP, SLOT_ACTIVE]), Authority::Setting, false).await, (steps, Some(SLOT_MOVED)));
    let steps = "restore catch-up".to_owned();
    assert_eq!(run(script(&[WAL_REMOVED]), Authority::Setting, false).await, (steps, Some(WAL_REMOVED)));
}

#[tokio::test]
async fn a_blocked_refill_is_replaced_only_if_nothing_else_was_announced() {
    let blocked = Some(RefillBlockReason::NotCovered(1));
    let script = || Script { gaps: [STREAM_WENT_BACK].into(), blocked, ..Script::default() };
    assert_eq!(run(script(), Authority::Operator, false).await, ("restore catch-up".to_owned(), None));
    assert_eq!(run(script(), Authority::Repair, true).await, ("refill".to_owned(), Some(REFILL_REFUSED)));
}

#[tokio::test]
async fn an_unattended_relay_publishes_nothing_if_a_consumer_would_repeat_its_history() {
    use Authority::{Nobody, Setting};
    for (gap, authority) in [(STREAM_WENT_BACK, Nobody), (STREAM_WENT_BACK, Setting), (SLOT_MOVED, Setting)] {
        let script = Script { gaps: [gap].into(), unpositioned: vec!["mail".into()], ..Script::default() };
        assert_eq!(run(script, authority, false).await, (String::new(), Some(REFILL_REFUSED)));
    }
}
