//! Other versions of PostgreSQL and of waljet, and a corrected clock.

mod clock;
mod outdated;
mod postgres_19;
mod rollback;
mod server;
mod unread;
