//! Exit codes, and the error with which a job fails.

use std::process::ExitCode;

use waljet_fault::{Action, Code, Fault};

/// The exit code. Scripts rely on the numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Done.
    Done = 0,
    /// Failed.
    Failed = 1,
    /// The command line or the configuration is wrong.
    Usage = 2,
    /// A check found a fault.
    CheckFault = 3,
    /// Events may be missing; the operator has to decide how to continue.
    Gap = 4,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// Why a command failed.
#[derive(Debug)]
pub struct Failure {
    /// How the process ends.
    pub exit: Exit,
    /// The errors to print; empty if the reader has closed the output.
    pub faults: Vec<Fault>,
}

impl Failure {
    /// The command line or the configuration is wrong.
    pub fn usage(faults: impl Into<Vec<Fault>>) -> Self {
        Self { exit: Exit::Usage, faults: faults.into() }
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        let exit = if fault.action == Action::Gap { Exit::Gap } else { Exit::Failed };
        Self { exit, faults: vec![fault] }
    }
}

/// Creates a fault that needs an operator, even if a running relay would retry its code.
pub fn halt(code: Code, message: impl Into<String>) -> Fault {
    Fault::acting(code, Action::Halt, message)
}
