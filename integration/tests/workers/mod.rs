//! `waljet dispatch`, with the crate as a worker, and with a worker that the test moves step by step.

mod backlog;
mod batches;
mod commands;
mod databases;
mod declarations;
mod gaps;
mod guard;
mod hints;
mod idle;
mod insight;
mod limits;
mod long_jobs;
mod neighbours;
mod old_snapshot;
mod one_role;
mod operators;
mod outdated;
mod page;
mod protocol;
mod providers;
mod puppet;
mod releases;
mod restores;
mod separate_roles;
mod starting;
mod states;
mod streams;
mod tenants;

pub(crate) use self::commands::metrics_without_workers;
pub(crate) use self::one_role::restrict_nats;
pub(crate) use self::operators::metrics_with_problems;
pub(crate) use self::shop::url;
use crate::common::shop;
