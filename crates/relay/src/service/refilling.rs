//! Runs a refill (restoring the messages that NATS has lost) for the main loop, and shows its progress.

use tracing::info;
use waljet_job::Reporter;
use waljet_pipeline::RelayComponent;
use waljet_pipeline::error::REFILL;
use waljet_pipeline::restore::Refilled;
use waljet_pipeline::restore::catch_up::Policy;
use waljet_pipeline::restore::{RefillPolicy, RefillProgress};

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
        let refill_policy = match self.flags().policy() {
            _ if self.config.has_own_broker => RefillPolicy::OwnBroker,
            Policy::Any => RefillPolicy::Given,
            Policy::Publication => RefillPolicy::None,
        };
        refill(self.config, (refill_policy, may_republish), &self.process, &mut show).await
    }
}
