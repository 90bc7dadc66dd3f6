//! The program: reads the command line, calls the relay or an operation, and prints the result.
//!
//! This crate has arguments, text output, signals and the log. It must not contain any rule.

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

use crate::render::{note, outcome, plain_text};

/// Thousands of events wait in memory, and are freed in another order than they came. With the allocator of glibc, that
/// is a quarter of the deliverer's work.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let mut cli = match cli::Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // The error repeats arguments, and an id may have been pasted from anywhere.
            let is_odd = |argument: &str| plain_text(argument) != argument;
            if error.use_stderr() && std::env::args_os().any(|argument| is_odd(&argument.to_string_lossy())) {
                note(error.to_string().trim_end());
            } else {
                // It is not an error if the reader of the help has closed the pipe.
                let _ = error.print();
            }
            return if error.use_stderr() { Exit::Usage } else { Exit::Done }.into();
        }
    };
    // Two dependencies could each bring a crypto provider, so choose one for the process.
    if rustls::crypto::ring::default_provider().install_default().is_err() {
        return outcome(Err(halt(START, "could not install the TLS provider").into()));
    }
    let result = cli::dispatch(&mut cli);
    cli.global.invocation().printing(|| outcome(result))
}
