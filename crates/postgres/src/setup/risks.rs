//! Finds problems that do not stop a relay from reading its slot, but can lose events or fill a disk.

pub(crate) mod child_tables;
mod other_hosts;
pub(crate) mod patroni;

use futures_util::future::BoxFuture;
use waljet_fault::{Check, Fault};

use self::child_tables::ChildTables;
use crate::options::SourceOptions;
use crate::setup::managed::has_patroni;
pub use crate::setup::published_updates::REPLICA_IDENTITY;
use crate::setup::{polling, published_updates, slot};

/// What `init`, `check` and `status` report.
#[derive(Debug, Default)]
pub struct Risks {
    /// Findings that cause harm now.
    pub problems: Vec<Check>,
    /// Findings that may cause harm later, and checks that passed.
    pub remarks: Vec<Check>,
    /// The slot that remains after a switch to polling. The startup checks report it, too.
    pub left_over: Option<Check>,
}

/// Checks for leftover or uncopied slots on each host of the URL, for Patroni, and for child tables of the outbox. The
/// role needs no privilege.
pub fn read(options: &SourceOptions) -> BoxFuture<'_, Result<Risks, Fault>> {
    Box::pin(async move {
        let control = options.connect.acquire().await?;
        let mut risks = Risks::default();
        let slot = slot::read(&control, &options.slot).await?;
        let mut slot = slot.filter(|slot| slot.database.as_deref() == Some(options.connect.dbname()));
        let polls = options.polled.is_some();
        // A relay that polls the table reads no slot, so a slot with its name only retains WAL.
        if polls {
            risks.left_over = slot.take().map(|slot| polling::left_over(&slot.name));
        }
        let has_patroni_copy = other_hosts::check(&control, options, slot.as_ref(), &mut risks).await;
        if !polls {
            if has_patroni(&control).await? {
                risks.remarks.push(patroni::check(&control, options, slot.as_ref(), has_patroni_copy));
            }
            risks.problems.extend(published_updates::rejected(&control, options).await?);
            risks.remarks.extend(published_updates::lacking(&control, options).await?);
            for children in ChildTables::read(&control, options).await? {
                let list =
                    if children.have_rows || children.are_routed { &mut risks.problems } else { &mut risks.remarks };
                list.extend(children.check());
            }
        }
        control.keep_open();
        Ok(risks)
    })
}
