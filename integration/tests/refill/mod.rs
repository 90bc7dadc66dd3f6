//! NATS loses messages, and the relay stores them again from its journal.

mod between_requests;
mod checks;
mod cleanup;
mod copies;
mod diagnosis;
mod durables;
mod holes;
mod journal;
mod lanes;
mod last_second;
mod losses;
mod messages;
mod mirror;
mod new_sequences;
mod own_subjects;
mod power_cuts;
mod readers;
mod repair;
mod rows;
mod settings;
mod shop;
mod subscribers;
mod team_stream;
mod whole_machine;
mod without_notes;
