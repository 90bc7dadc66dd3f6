//! The program: reads the command line and the configuration, connects source, pipeline and sink, and reports the result.
//!
//! This crate must not contain a delivery rule; it only connects the parts.

#![forbid(unsafe_code)]

mod admin;
mod cli;
mod clock;
mod config;
mod consumer_test;
mod consumers;
mod deliver;
mod error;
mod progress;
mod relay;
mod render;
mod secret;
mod signal;
mod spelling;
mod stderr;
mod telemetry;
mod verify;

use std::process::ExitCode;

use clap::Parser;

use crate::error::{START, halt};
use crate::render::{Exit, note, outcome, plain_text};

fn main() -> ExitCode {
    let cli = match cli::Cli::try_parse() {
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
        return outcome(Err(halt(START, "install the TLS provider").into()));
    }
    outcome(cli::dispatch(&cli))
}
