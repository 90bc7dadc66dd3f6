//! The `waljet` binary: parses the command line, calls the relay or an operation, and prints the result.
//!
//! This crate handles arguments, text output, signals and logging. Business logic belongs in the other crates.

#![forbid(unsafe_code)]

mod cli;
mod error;
mod progress;
mod render;
mod signal;
mod stderr;
mod telemetry;

use std::process::ExitCode;

use clap::Parser;
use waljet_job::error::START;
use waljet_job::{Exit, halt};

use crate::render::{outcome, plain_text, print_note};

/// The allocator is mimalloc because thousands of events wait in memory and are freed out of allocation order. With the
/// glibc allocator, that takes a quarter of the deliverer's CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let mut cli = match cli::Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // The error message echoes the arguments, and a pasted id may contain control characters.
            let needs_escaping = |argument: &str| plain_text(argument) != argument;
            if error.use_stderr() && std::env::args_os().any(|argument| needs_escaping(&argument.to_string_lossy())) {
                print_note(error.to_string().trim_end());
            } else {
                // It is not an error if the reader of the help has closed the pipe.
                let _ = error.print();
            }
            return if error.use_stderr() { Exit::Usage } else { Exit::Done }.into();
        }
    };
    // Two dependencies could each bring a crypto provider, so choose one for the process.
    if waljet_tls::ring_provider().install_default().is_err() {
        return outcome(Err(halt(START, "could not install the TLS provider").into()));
    }
    let result = cli::dispatch(&mut cli);
    cli.global.invocation().printing(|| outcome(result))
}
