//! Runs a refill (restoring the messages that NATS has lost) for the main loop, and shows its progress.

use tracing::info;
use waljet_job::Reporter;
use waljet_pipeline::RelayComponent;
use waljet_pipeline::error::REFILL;
use waljet_pipeline::restore::{RefillProgress, Refilled};

use super::RelayService;
use crate::assemble::{Refilling, StatusViews};
use crate::journal::refill::refill;

impl RelayService<'_> {
    /// Makes one attempt, and reports its progress.
    pub(super) async fn refill_once(
        &self,
        may_republish: bool,
        views: &StatusViews,
        reporter: &dyn Reporter,
    ) -> Refilled {
        let mut progress_bar = None;
        let mut show = |progress: RefillProgress| {
            let begin = || {
                let (stream, what) = (&self.config.stream.stream, "the stream has lost messages: refilling it");
                info!(code = %REFILL, stream, messages = progress.total, "{what} from the journal");
                self.process.changes.note(RelayComponent::Relay, Some(REFILL.name()), what);
                reporter.begin("refilling the stream")
            };
            progress_bar.get_or_insert_with(begin).show(progress.done, progress.total);
            views.set_refilling(Refilling { progress, ..Refilling::default() });
        };
        refill(self.config, (self.flags().authority, may_republish), &self.process, &mut show).await
    }
}
