//! The PostgreSQL side of waljet: reads outbox tables through a logical replication slot, or by polling.
//!
//! This crate must not depend on NATS. Its modules, in the order in which a change passes through them:
//!
//! 1. `connect` opens verified sessions, for SQL and for replication.
//! 2. [`source`](ReplicationSource) reads the replication stream and replies to keepalives in time. It decodes
//!    `pgoutput` messages into typed changes of the outbox tables, even if the tables were renamed. Without a slot, it
//!    [polls the tables](PolledDatabase).
//! 3. `store` keeps [the checkpoint](CheckpointTable) (the relay's position), [the dead letters](DeadLetterTable) and
//!    [the journal](JournalTable) (an index of the published events).
//!
//! Three modules use only SQL. [`setup`](init) creates missing objects, and checks everything that the relay needs.
//! `outbox` reads the outbox tables and cleans them up. [`timers`] moves due timers into them.
//! [`installation`] looks at all components together, for copies of a database. [`error`] lists all faults.

mod accepted_gaps;
mod connect;
pub mod consumers;
mod domains;
pub mod error;
#[cfg(feature = "fuzzing")]
pub mod fuzz;
pub mod installation;
mod options;
mod outbox;
mod setup;
mod source;
pub mod sql;
mod store;
pub mod timers;

pub use accepted_gaps::{accepted_gaps, add_given_up, notes_of_given_up};
pub use connect::conninfo::Conninfo;
pub use connect::fence::Fence;
pub use connect::identify::{
    identify, identify_preferring_sql, last_position, primary_wal_end, switch_points, timeline_start,
};
pub use connect::options::{ConnectOptions, SslMode};
pub use connect::pinned::PinnedSession;
pub use connect::queries::SqlSession;
pub use connect::server_error::ServerError;
pub use connect::shared_connection::SharedControlConnection;
pub use connect::steps::Steps;
pub use connect::url_list::split_urls;
pub use error::CODES;
pub use options::{
    Messages, Moment, NewTable, Patterns, Pending, PolledTable, Rejection, SourceOptions, SourceTable, TableChanges,
    TableName, TablePattern, Unread,
};
pub use outbox::candidates::{by_shape, event_tables, outbox_tables};
pub use outbox::clean_up_lock::CleanUpLock;
pub use outbox::limits::{AgeColumns, survey_tables};
pub use outbox::lookup::RowLookup;
pub use outbox::readers::{FULL_TARGETS, NAMED_READERS, ReadTargets, reader_positions};
pub use outbox::retention::{CleanUp, Cleaner, Deletes, OldPartitions, PartitionChanges};
pub use outbox::row::{
    RowOptions, RowSession, has_copied_rows, has_reusable_ids, may_reuse_xids, repeated_id, reusable_ids,
    rows_not_stored, wait_for_writers,
};
pub use outbox::sample::{SampledColumn, TableSample};
pub use outbox::scan::{OutboxScan, RowTime, ScanOptions, ScannedRow, TableScan};
pub use outbox::search::{EventRow, RowNames, RowSearch, SearchedTable};
pub use outbox::time_zone;
pub use setup::check::access::check_access;
pub use setup::check::before_init::{Grantee, check_init};
pub use setup::check::ids::COMMON_IDS;
pub use setup::check::table::{first_table_fault, missing_columns};
pub use setup::check::unpublished::unpublished_columns;
pub use setup::check::{check, check_with};
pub use setup::consumer::{check_dispatcher, init_consumer};
pub use setup::deliver::{DELIVER_SQL, init_deliver};
pub use setup::grant::holders::{Duty, Holders};
pub use setup::grant::journal::{check_journal_reader, journal_grants, journal_grants_sql};
pub use setup::grant::{
    CLEAN_UP, CleansUp, Grant, RoleKind, attempt_grant, check_clean_up, connect_grant, connect_grant_sql,
    consumer_grants, deliverer_grants, dispatcher_grants, grant, let_replicate, long_job_grant, mover_grants,
    producer_grants, relay_grants, signal_grant, target_grants, timer_grants, wait_log_grant, watcher_grants,
};
pub use setup::held_back::WalHolder;
pub use setup::install::{
    SCHEMA_CHECK, StepOutcome, StepResult, outdated_parts, owner_below_superuser, ownership_warning, upgrade_part,
};
pub use setup::matching_tables::{obstacles_of_new_tables, set_up_new_tables};
pub use setup::message_limit::note_message_limit;
pub use setup::polling::conditions::TENANT_DELETING;
pub use setup::polling::{give_up_deleting, polling_faults};
pub use setup::provision::{ProvisionOptions, ProvisionTable, init, plan};
pub use setup::publication::{are_same_tables, columns, unchanged_tables};
pub use setup::published_updates::follow_replica_identities;
pub use setup::slot::{Failover, SlotLifetime, SlotState};
pub use setup::timers::{has_insert_policy, init_timers};
pub use setup::{existing_slot, presence, provision, publication, risks, slot, standby, subscribers};
pub use source::catch_up_lock::CatchUpLock;
pub use source::finder::{FoundTables, TableFinder};
pub use source::first_rows;
pub use source::polling::PolledDatabase;
pub use source::repair_lock::RepairLock;
pub use source::replay::{
    ReplaySource, checkpoint_target, end_of_wal, provoke_checkpoint, publication_of, server_time,
};
pub use source::replay_lock::{HeldReplayLock, ReplayLock};
pub use source::replication::ReplicationSource;
pub use source::replication::state::{InvisibleTransaction, PublicationState, SourceState};
pub use source::replication::table_states::continues_from;
pub use source::table::{ReplayRows, ReplayTable, TableOptions, TableRows, TableSource};
pub use source::unread::{lacks_commit, unread_events};
pub use store::checkpoint::CheckpointTable;
pub use store::dead_letter::DeadLetterTable;
pub use store::journal::{JournalTable, SharedConnection};
pub use waljet_tls::read_text;
