//! Performs the steps of the pages about migration and backfill, with the SQL and the commands that they show.

mod backfill;
mod page;
mod poller;
