//! Turns a row into the message that is published: `outbox` reads the event from its columns, `route` chooses the
//! subject, and `compose` adds headers and body.

pub mod binary;
pub mod cloud_event;
pub(crate) mod column_template;
pub(crate) mod commit_times;
pub(crate) mod compose;
pub(crate) mod event;
pub(crate) mod event_id;
pub mod foreign_json;
pub(crate) mod header_lines;
mod json;
pub(crate) mod logical_message;
pub mod omitted;
pub(crate) mod options;
pub(crate) mod outbound;
pub(crate) mod outbox;
mod placeholder;
pub(crate) mod restorer;
pub(crate) mod route;
pub mod row_headers;
pub(crate) mod time_zone;
