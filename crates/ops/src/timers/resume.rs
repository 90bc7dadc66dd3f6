//! `waljet timers resume`: resumes the timers (delayed events) that `waljet copy` has paused in a copied database.

use serde::Serialize;
use waljet_postgres::timers::{TimerOptions, Timers};
use waljet_relay::RelayOptions;

use crate::type_filter::check_type;
use crate::{Operation, OperationOutcome};

/// The timers whose pause has ended.
#[derive(Debug, Serialize)]
pub struct Resumed {
    /// The type or pattern. `*` is all types.
    #[serde(rename = "type")]
    pub pattern: String,
    /// The number of resumed timers.
    pub resumed: u64,
}

/// Lets the paused timers of a type or pattern fire, or all of them. Those that are due fire at once.
pub fn resume<'a>(relay: &'a RelayOptions, pattern: Option<&'a str>) -> Operation<'a, Resumed> {
    Box::pin(async move {
        let pattern = pattern.unwrap_or("*");
        // Resume the timers even if this relay is not the one that fires them.
        let options = TimerOptions { connect: relay.source.connect.clone(), outbox: None, yields: false };
        let timers = Timers::connect(&options).await?;
        let resumed = if timers.are_used().await? { timers.resume(pattern).await? } else { 0 };
        let warning = check_type((resumed == 0).then_some(pattern))?;
        let none = (resumed == 0).then(|| format!("no paused timer matches {pattern:?}"));
        Ok(OperationOutcome::of(Resumed { pattern: pattern.to_owned(), resumed }).remarks(warning).remarks(none))
    })
}
