//! Completes the configuration of a command with what its database says about the installation.
//!
//! A command such as `waljet status` may run on another machine than `waljet serve`, with nothing but the database URL.
//! So `waljet serve` stores its settings, its slot and its source (WAL or polling) in the database. Before a command
//! runs, `Choice::follow` reads them in one session, and adopts as much as the command needs (see `OfServe`). A
//! `Choice` is the command's configuration, together with the inputs from which it can be loaded again.
//!
//! The stored settings include the names of the fields to redact. If they cannot be read, all values of events are
//! hidden.

use std::time::Duration;

use tokio::time::timeout;
use waljet_config::{Config, Inputs, StoredSettings};
use waljet_fault::{Action, Fault, hint};
use waljet_job::{Failure, Job, Reporter};
use waljet_postgres::error::SILENT;
use waljet_postgres::installation::Installation;
use waljet_relay::Call;

use super::{Choice, UnnamedSlot, built_in, slot};
use crate::problem::explain_read_failure;
use crate::{running_relay, served};

/// The login timeout. If it expires, the command itself later reports the unreachable database.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The login timeout for a command that needs the stored settings, to find NATS or to know which values to redact.
const REQUIRED_LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// What a command needs from a `waljet serve` that does not run in the same directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OfServe {
    /// Nothing. The command does not query the database for settings.
    #[default]
    Nothing,
    /// Whether the relay reads the WAL or polls.
    Source,
    /// The settings, unless the user specifies a NATS server. The command itself reports what it cannot read.
    Check,
    /// The settings with which the events are found in the database.
    Settings,
    /// Like `Settings`, but the command can list or change rows in waljet's tables without them.
    Tables,
    /// The settings, unless the process itself responds.
    Status,
    /// The built-in NATS server. The value is the name of the command.
    Store(&'static str),
}

impl Choice {
    /// Adopts the installation's stored settings, slot and source. Returns whether `waljet serve` runs the
    /// installation. Fails if `waljet init` has to upgrade the schema first. If the database does not respond, the
    /// command's own sessions check that later.
    pub fn follow<'a>(&'a mut self, needs: OfServe, unnamed: UnnamedSlot, reporter: &'a dyn Reporter) -> Job<'a, bool> {
        Box::pin(async move {
            if needs == OfServe::Nothing {
                return Ok(false);
            }
            // `waljet check` reports an outdated schema as one of its results.
            let is_check = needs == OfServe::Check;
            let require_schema =
                |installation: &Installation| if is_check { Ok(()) } else { installation.require_schema() };
            // The configuration includes the settings of a running process already. That process may be of the previous
            // release, though.
            if self.config.servers.process.is_some() {
                let inspected = inspect(&self.config, LOGIN_TIMEOUT).await;
                self.config.relay.source.connect.checks_schema = inspected.is_err() && !is_check;
                inspected.iter().try_for_each(require_schema)?;
                return Ok(false);
            }
            let names_nats = self.names_nats();
            // If the user names a NATS server, the command can use it directly, even if it is the built-in one.
            let needs =
                if names_nats && matches!(needs, OfServe::Store(_) | OfServe::Check) { OfServe::Source } else { needs };
            let wants_settings = needs != OfServe::Source;
            let depends_on_settings =
                matches!(needs, OfServe::Settings | OfServe::Tables) || wants_settings && !names_nats;
            let login_timeout = if depends_on_settings { REQUIRED_LOGIN_TIMEOUT } else { LOGIN_TIMEOUT };
            let inspected = inspect(&self.config, login_timeout).await;
            self.config.relay.source.connect.checks_schema = inspected.is_err() && !is_check;
            let installation = match inspected {
                Ok(installation) => installation,
                // Without the settings and without a NATS server, the command has no way to find the events.
                Err(fault) if needs == OfServe::Settings && !names_nats && fault.action == Action::Retry => {
                    return Err(fault.into());
                }
                // The database is unreachable for now, so the names to redact are unknown. Keep the configured NATS
                // server, though: `waljet run` may be using it, and these commands must work during an outage.
                Err(fault) if wants_settings && needs != OfServe::Check && fault.action == Action::Retry => {
                    self.hide_values(&fault, reporter);
                    return Ok(false);
                }
                // The command itself reports what is wrong with the database.
                Err(_) => return Ok(false),
            };
            require_schema(&installation)?;

            // The configuration with the stored settings; `Ok(None)` if there is no installation with built-in NATS.
            let stored =
                if wants_settings || !names_nats { built_in::settings(self, &installation).await } else { Ok(None) };
            // The slot of an installation with built-in NATS, unless another relay has taken over from it.
            let built_in_slot = match &stored {
                Ok(Some(Choice { config, .. })) if !names_nats => {
                    let may_keep_default = matches!(needs, OfServe::Source | OfServe::Check | OfServe::Store(_));
                    let has_moved = may_keep_default && Box::pin(served::has_other_relay(config)).await;
                    (!has_moved).then(|| config.relay.source.slot.clone())
                }
                _ => None,
            };
            match (stored, needs) {
                // There are no stored settings, or the command does not need them.
                (Ok(None), _) | (_, OfServe::Source) => {}
                // No built-in server is known to be in use, so these commands keep the configured NATS server.
                (_, OfServe::Check) | (Ok(_), OfServe::Store(_)) if built_in_slot.is_none() => {}
                // The command needs the built-in server, which cannot be reached from here.
                (Ok(_), OfServe::Store(name)) => return Err(served::needs_store(name).into()),
                (Ok(Some(stored)), _) => *self = stored,
                (Err(fault), _) => return self.handle_unreadable_settings(fault, needs, reporter).await.map(|()| true),
            }
            if let Some(Fault { message, advice: hint, .. }) = served::unseen_consumers(&self.config) {
                reporter.warn(&hint!("{message}; {}", hint.unwrap_or_default()));
            }

            // Adopt the relay's slot and source. `location` is the record that `waljet serve` has used this database.
            let followed = slot::follow(self, &installation, unnamed, reporter).await;
            let location = slot::follow_serve(self, &installation).await;
            if let Some(fault) = followed.as_ref().err().or(location.as_ref().err()) {
                reporter.warn(&hint!(
                    "the relay may have another slot or source than this command: {}",
                    explain_read_failure(fault)
                ));
            }
            if built_in_slot.is_some_and(|slot| slot == self.config.relay.source.slot) {
                self.forget_default_nats();
            }
            let Ok(Some(location)) = location else { return Ok(false) };
            Ok(location.is_of_slot || self.config.servers.is_store_elsewhere)
        })
    }

    /// Handles stored settings that could not be read. Fails if the command's result depends on them. Other commands
    /// continue, but without the default NATS server.
    async fn handle_unreadable_settings(
        &mut self,
        fault: Fault,
        needs: OfServe,
        reporter: &dyn Reporter,
    ) -> Result<(), Failure> {
        if !self.names_nats() {
            match needs {
                OfServe::Tables => {}
                OfServe::Status if running_relay::status(&self.config).await.is_ok() => {}
                _ => return Err(fault.into()),
            }
            self.inputs.stored = Some(StoredSettings::default());
            self.config = waljet_config::load(&self.inputs).map_err(Failure::usage)?;
            self.forget_default_nats();
        }
        self.hide_values(&fault, reporter);
        Ok(())
    }

    /// Clears the default NATS address: a server there would be unrelated, and might have a stream of the same name.
    fn forget_default_nats(&mut self) {
        self.config.relay.nats.servers.clear();
        self.config.dispatch.options.nats.servers.clear();
    }

    /// Warns that the stored settings are unknown, and hides all event values unless the user has set the names to
    /// hide.
    fn hide_values(&mut self, fault: &Fault, reporter: &dyn Reporter) {
        // If the user has set `dead_letter.redact`, that list overrides the stored one, so nothing is unknown.
        self.config.redacts_all = !waljet_config::read(&self.inputs).0.is_given("dead_letter.redact");
        let effect = if self.config.redacts_all { ", so the values of events are hidden" } else { "" };
        reporter.warn(&hint!("the settings in the database are not known{effect}: {}", explain_read_failure(fault)));
    }
}

/// Returns the configuration that polls, if `waljet serve` has chosen that and the user has named no source.
pub fn with_source_of_serve<'a>(config: &'a Config, inputs: &'a Inputs) -> Call<'a, Option<Choice>> {
    Box::pin(async move {
        if config.relay.polls() || config.servers.process.is_some() {
            return None;
        }
        let mut choice = Choice { inputs: inputs.clone(), config: config.clone() };
        slot::follow_serve(&mut choice, &inspect(config, LOGIN_TIMEOUT).await.ok()?).await.ok()?;
        choice.config.relay.polls().then_some(choice)
    })
}

async fn inspect(config: &Config, limit: Duration) -> Result<Installation, Fault> {
    let timeout_fault = |_| Fault::new(SILENT, format!("the database did not respond within {limit:?}"));
    timeout(limit, Box::pin(Installation::inspect(&config.relay.source))).await.map_err(timeout_fault)?
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn values_are_hidden_after_a_slow_login_also_if_a_nats_server_is_named() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        check_that_values_are_hidden(silent.local_addr().unwrap()).await;
    }

    #[tokio::test]
    async fn values_are_hidden_if_the_first_login_is_refused() {
        // The socket reserves the port, but does not listen.
        let closed = tokio::net::TcpSocket::new_v4().unwrap();
        closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
        check_that_values_are_hidden(closed.local_addr().unwrap()).await;
    }

    async fn check_that_values_are_hidden(address: std::net::SocketAddr) {
        let config = waljet_config::parsed(&format!("[postgres]\nurl = \"postgres://a@{address}/c\"\n"));
        let inputs = Inputs { flags: vec![("nats.url", "--nats", format!("nats://{address}"))], ..Inputs::default() };
        let mut choice = Choice { inputs, config };
        assert!(matches!(
            choice.follow(OfServe::Status, UnnamedSlot::OfOnlyRelay, &waljet_job::Silent).await,
            Ok(false)
        ));
        assert!(choice.config.redacts_all);
    }
}
