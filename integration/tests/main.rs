//! Tests of the whole relay against real servers. One binary, so that it is linked once.

#![allow(clippy::unwrap_used, clippy::panic, clippy::print_stdout, reason = "a test reports by panicking and printing")]

mod atomic;
mod bounds;
mod cases;
mod catch_up;
mod changed_servers;
mod consumer_crate;
mod consumers;
mod cost;
mod dead_letters;
mod delivery;
mod documents;
mod faults;
mod first_hour;
mod formats;
mod health;
mod init;
mod lag;
mod metrics;
mod migration;
mod modes;
mod outbox;
mod pages;
mod polling;
mod privileges;
mod prometheus;
mod readback;
mod replay;
mod seek;
mod soak;
mod source_facts;
mod status_page;
mod tracing;
mod verify;
mod webhooks;
mod wrong_things;
