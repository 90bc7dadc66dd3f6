//! No command or probe reports success in a state in which it has not done its job.

mod check;
mod dead_letter_hints;
mod init;
mod probes;
mod replay;
mod retries;
mod seek;
mod status;
mod stop;
mod verify;
mod wait;
