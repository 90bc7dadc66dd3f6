//! Formats the waljet commands that error hints recommend, so that the user can paste them.
//!
//! The right command depends on how the user runs waljet. A fixed `waljet run` would be wrong for a user of `waljet
//! serve`, and would omit a `--slot` flag that selects the installation. So a [`Hint`](crate::Hint) holds only a
//! [`Remedy`], which says what to do. An [`Invocation`] describes the user's command line, and turns the remedy into a
//! command.
//!
//! waljet has three long-running components: the *relay* publishes events, the *dispatcher* gives them to workers, and
//! the *deliverer* sends webhooks. A *gap* is a possible loss of events, at which a component stops.

use std::cell::RefCell;
use std::fmt;

use crate::text::shell_option;

thread_local! {
    /// The invocation of the running call of [`Invocation::printing`].
    static PRINTING: RefCell<Invocation> = RefCell::default();
}

/// The action that a hint recommends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Running `waljet init`.
    Init,
    /// Granting a privilege to the connected role.
    Grant,
    /// Anything else, or nothing. `waljet status` may know more.
    Other,
    /// Publishing the events that the stream lacks from the outbox table.
    CatchUp,
    /// Continuing without the events that cannot be brought back.
    AcceptGap,
    /// Letting the deliverer continue without the missing events.
    AcceptWebhookGap,
    /// Starting the relay.
    StartRelay,
    /// Starting the dispatcher.
    StartDispatcher,
    /// Starting the deliverer.
    StartDeliverer,
    /// Deleting a stream that has lost messages in its middle, and publishing its events to a new one.
    ReplaceStream,
    /// Confirming that a database which looks like a copy is the original, and catching up in it.
    ConfirmOriginal,
}

impl Remedy {
    /// Returns the flag that `waljet repair` needs for this remedy, if `--yes` is not enough.
    #[must_use]
    pub fn repair_flag(self) -> Option<&'static str> {
        match self {
            Self::AcceptGap | Self::AcceptWebhookGap => Some("--accept-gap"),
            Self::ReplaceStream => Some("--replace-stream"),
            Self::ConfirmOriginal => Some("--is-original"),
            _ => None,
        }
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Invocation::current().remedy(*self))
    }
}

/// Formats a waljet command immediately. Hints use [`hint::command`](crate::hint::command) instead, which is formatted
/// when the hint is printed.
///
/// ```
/// assert_eq!(waljet_fault::command("slot drop --yes"), "waljet slot drop --yes");
/// ```
#[must_use]
pub fn command(arguments: impl AsRef<str>) -> String {
    Invocation::current().command(arguments.as_ref())
}

/// How the user invokes waljet for one installation: the command that runs the relay, and the flags that select it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Invocation {
    /// The command that runs the relay.
    pub runner: Runner,
    /// The value of `--config`.
    pub config: Option<String>,
    /// The value of `--slot`.
    pub slot: Option<String>,
    /// The value of `--publication`.
    pub publication: Option<String>,
}

/// A command that runs a relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Runner {
    /// `waljet run`.
    Run {
        /// Whether `--with` names the dispatcher.
        dispatch: bool,
        /// Whether `--with` names the deliverer.
        deliver: bool,
    },
    /// `waljet serve`.
    Serve {
        /// Whether it runs a program of the user. Hints do not repeat its arguments, which may be secret.
        has_command: bool,
    },
    /// `waljet dev`.
    Dev,
}

impl Default for Runner {
    fn default() -> Self {
        Self::Run { dispatch: false, deliver: false }
    }
}

impl Invocation {
    /// Calls a function that prints a report or a line of the log. The hints in it are written for this installation.
    ///
    /// `Serialize` and log fields cannot take an argument, so they read the invocation from a thread-local variable.
    pub fn printing<T>(&self, print: impl FnOnce() -> T) -> T {
        let outer = PRINTING.replace(self.clone());
        let printed = print();
        PRINTING.set(outer);
        printed
    }

    /// Returns the invocation that is [printing](Self::printing). In a library, that is a plain `waljet run`.
    #[must_use]
    pub fn current() -> Self {
        PRINTING.with_borrow(Self::clone)
    }

    /// Writes the command for a remedy.
    #[must_use]
    pub fn remedy(&self, remedy: Remedy) -> String {
        // Offers two ways to start a missing component: together with the relay, or with its own command.
        let together_or_alone = |runner, own_command| {
            format!("{}, or a separate {}", Self { runner, ..self.clone() }.start(), self.command(own_command))
        };
        let repair = || self.command(&format!("repair --yes {}", remedy.repair_flag().unwrap_or_default()));
        match (remedy, self.runner) {
            (Remedy::Init, _) => self.command("init"),
            (Remedy::Grant, _) => self.command("init --grant-to ROLE"),
            (Remedy::Other, _) => self.command("status"),
            (Remedy::ReplaceStream, _) => repair(),
            // `waljet dev` runs all parts, and recovers from every other gap by itself.
            (_, Runner::Dev) => self.start(),
            // A separate deliverer may have a role of its own, which cannot examine the relay.
            (Remedy::AcceptWebhookGap, Runner::Run { deliver: false, .. }) => {
                format!(
                    "{}; or, with a role that is only the deliverer's: {}",
                    repair(),
                    self.command("deliver --accept-gap")
                )
            }
            (Remedy::CatchUp | Remedy::AcceptGap | Remedy::AcceptWebhookGap | Remedy::ConfirmOriginal, _) => repair(),
            (Remedy::StartDispatcher, Runner::Run { dispatch: false, deliver }) => {
                together_or_alone(Runner::Run { dispatch: true, deliver }, "dispatch")
            }
            (Remedy::StartDeliverer, Runner::Run { dispatch, deliver: false }) => {
                together_or_alone(Runner::Run { dispatch, deliver: true }, "deliver")
            }
            (Remedy::StartRelay | Remedy::StartDispatcher | Remedy::StartDeliverer, _) => self.start(),
        }
    }

    /// Writes any other command. Its arguments are quoted for a shell already.
    #[must_use]
    pub fn command(&self, arguments: &str) -> String {
        let (arguments, flags) = (arguments.trim_end(), self.flags());
        if arguments.split(' ').next() == Some("docs") {
            // The manual is the same for every installation.
            format!("waljet {arguments}")
        } else if arguments.contains(" -- ") {
            // Nothing after `--` counts as a flag.
            format!("waljet{flags} {arguments}")
        } else {
            format!("waljet {arguments}{flags}")
        }
    }

    /// Writes the flags that select the installation, each after a space.
    #[must_use]
    pub fn flags(&self) -> String {
        [("--config", &self.config), ("--slot", &self.slot), ("--publication", &self.publication)]
            .into_iter()
            .filter_map(|(flag, value)| Some(format!(" {}", shell_option(flag, value.as_ref()?))))
            .collect()
    }

    /// Writes the command that starts the relay, with the components that run in the same process.
    fn start(&self) -> String {
        let (name, with, program) = match self.runner {
            Runner::Run { dispatch: false, deliver: false } => ("run", "", ""),
            Runner::Run { dispatch: true, deliver: false } => ("run", " --with dispatch", ""),
            Runner::Run { dispatch: false, deliver: true } => ("run", " --with deliver", ""),
            Runner::Run { dispatch: true, deliver: true } => ("run", " --with dispatch,deliver", ""),
            Runner::Serve { has_command } => ("serve", "", if has_command { " -- COMMAND" } else { "" }),
            Runner::Dev => ("dev", "", ""),
        };
        self.command(&format!("{name}{with}")) + program
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remedy_names_the_process_of_the_installation_with_its_flags() {
        let (run, serve) = (Runner::Run { dispatch: false, deliver: true }, Runner::Serve { has_command: true });
        for (runner, remedy, expected) in [
            (run, Remedy::CatchUp, "waljet repair --yes --slot s"),
            (run, Remedy::AcceptWebhookGap, "waljet repair --yes --accept-gap --slot s"),
            (run, Remedy::ReplaceStream, "waljet repair --yes --replace-stream --slot s"),
            (
                run,
                Remedy::StartDispatcher,
                "waljet run --with dispatch,deliver --slot s, or a separate waljet dispatch --slot s",
            ),
            (serve, Remedy::AcceptGap, "waljet repair --yes --accept-gap --slot s"),
            (serve, Remedy::ConfirmOriginal, "waljet repair --yes --is-original --slot s"),
            (serve, Remedy::StartDispatcher, "waljet serve --slot s -- COMMAND"),
        ] {
            let invocation = Invocation { runner, slot: Some("s".to_owned()), ..Invocation::default() };
            assert_eq!(invocation.remedy(remedy), expected);
        }
    }

    #[test]
    fn flags_are_quoted_and_never_follow_the_end_of_flags() {
        let invocation = Invocation { config: Some("my shop.toml".to_owned()), ..Invocation::default() };
        assert_eq!(invocation.command("trace a"), "waljet trace a --config 'my shop.toml'");
        assert_eq!(invocation.command("trace -- -a"), "waljet --config 'my shop.toml' trace -- -a");
    }

    #[test]
    fn the_docs_command_gets_no_flags() {
        let (config, slot) = (Some("shop.toml".to_owned()), Some("shop".to_owned()));
        let invocation = Invocation { config, slot, ..Invocation::default() };
        assert_eq!(invocation.command("docs errors same-id"), "waljet docs errors same-id");
    }
}
