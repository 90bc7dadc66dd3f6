//! The program as a process: its configuration, signals, secrets and commands.

mod commands;
mod configuration;
mod demo;
mod large_configuration;
mod late_probes;
mod operators;
mod process;
mod rotation;
mod rows_unseen;
mod tail;
mod test_script;
mod tools_script;
mod wait;

pub(crate) use self::rotation::replace;
