//! No command reports success in a state in which it has not done its job.

mod check;
mod dead_letter_hints;
mod init;
mod retries;
mod replay;
mod verify;
mod wait;
//! States in which a probe or a command could report success although something is wrong.

mod probes;
mod status;
