//! NATS loses messages, and the relay stores them again from its journal.

mod between_requests;
mod checks;
mod copies;
mod holes;
mod journal;
mod last_second;
mod losses;
mod messages;
mod power_cuts;
mod readers;
mod repair;
mod rows;
mod settings;
mod shop;
mod whole_machine;
mod without_notes;
