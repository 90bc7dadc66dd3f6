//! Deterministic simulation tests of the pipeline. They are one test binary, because each binary would compile the
//! generic pipeline again.

#![allow(clippy::unwrap_used, clippy::panic, clippy::print_stdout, reason = "a test reports by panicking and printing")]

mod checkpoint;
mod dead_letter_history;
mod dead_letters;
mod diagnosis;
mod effort;
mod history;
mod installation;
mod main_loop;
mod modes;
mod observer;
mod pause;
mod polling;
mod read_back;
mod recovery;
mod refill;
mod refusal;
mod same_id;
mod seeds;
mod simulation;
mod tables;
mod transactions;
mod views;
