//! Finds out what is damaged, and what a repair has to do about it. Every command and the relay itself decide here, so
//! they cannot disagree.
//!
//! ```text
//!  observe(servers)         -> Facts       in `waljet-relay`; each fact is known, absent or unreadable
//!  diagnose(&Facts)         -> Diagnosis   `incidents.rs`, which has the rule for each incident
//!  plan(&Diagnosis, Flags)  -> Plan        `plan.rs`
//! ```
//!
//! `check` and `status` print the diagnosis, and the dry run of `repair` prints the plan. The relay's
//! [main loop](crate::restore::main_loop) executes it. `catch_up.rs` decides the details of one step: which slot and
//! which rows a catch-up reads.

mod broker_view;
pub(crate) mod catch_up;
mod facts;
pub mod gap;
mod incidents;
mod plan;
pub(crate) mod stored_gap;
pub(crate) mod stream_mark;

pub(crate) use self::broker_view::BrokerComparison;
pub use self::broker_view::{BrokerView, sample_stream};
pub use self::facts::{Fact, Facts, HoleFacts, Restoration, ServerFacts, Settings, SlotFacts};
pub use self::gap::other_cluster;
pub use self::incidents::{Diagnosis, Verdict, check_polling, check_resume, diagnose};
pub(crate) use self::incidents::{check_recorded, check_tail, polling_snapshot};
pub use self::plan::{Authority, Flags, Plan, Step, plan, would_repeat};
pub use self::stored_gap::{Cause, StoredGap, pending_gap};
pub(crate) use self::stream_mark::stream_went_back;
pub use self::stream_mark::{StoredEvent, StreamMark, StreamSample};
