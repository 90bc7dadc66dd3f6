//! Lets a command read the outbox as the relay of its database does: with its slot and its publication, or by polling.
//!
//! If no slot is configured, and the default one does not exist, the checkpoints (the rows in which relays record their
//! progress) show which slot is in use. The functions here then change the `Choice`, the command's configuration.

use waljet_config::Config;
use waljet_fault::{Action, Fault, Hint, hint};
use waljet_job::Reporter;
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::installation::{DEV_CHECKPOINT, Installation, InstallationLocation, RelayRecord, Relays};
use waljet_postgres::publication::fingerprint;
use waljet_postgres::publication_of;
use waljet_relay::CheckpointStore;

use super::Choice;

/// Which slot a command uses if none is configured, and the default slot is not set up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UnnamedSlot {
    /// The default slot.
    #[default]
    IsDefault,
    /// The slot of the only relay. This is for commands that do not advance the slot.
    OfOnlyRelay,
    /// Like `OfOnlyRelay`, but only if `waljet run` has published exactly this outbox to this stream through the slot.
    OfOnlyRun,
}

/// The slots that a command may mean if none is configured, and the default slot is not set up.
pub(crate) struct OtherSlots {
    names: Vec<String>,
    /// Set if exactly one other checkpoint belongs to a relay of this outbox and this stream.
    only: Option<RelayRecord>,
}

impl OtherSlots {
    /// Returns `None` if the configured slot is meant, or there is no other.
    pub(crate) async fn find(installation: &Installation, config: &Config) -> Result<Option<Self>, Fault> {
        let relay = &config.relay;
        if config.servers.names_slot
            || !installation.has("checkpoint")
            || relay.checkpoint.store != CheckpointStore::Postgres
        {
            return Ok(None);
        }
        let slots = installation.usable_slots().await?;
        if slots.contains(&relay.source.slot) {
            return Ok(None);
        }
        // `own` is the checkpoint of the configured slot, and `others` are the checkpoints of other slots.
        let Relays { own, mut others } = relays(installation, config).await?;
        others.retain(|other| !other.has_other_tables && other.slot != DEV_CHECKPOINT);
        // If no checkpoint is visible, list all usable slots in the warning. None of them is adopted, because it may
        // belong to another program.
        let names = if others.is_empty() { slots } else { others.iter().map(|other| other.slot.clone()).collect() };
        let only = if others.len() == 1 { others.pop() } else { None };
        Ok((own.is_none() && !names.is_empty()).then_some(Self { names, only }))
    }

    /// Returns the warning that lists these slots, for a command that continues with the default slot.
    pub(crate) fn warning(&self) -> Hint {
        let flags = self.names.join(" or --slot ");
        hint!(
            "no slot is specified, and the default one is not set up here; if you mean an existing one, add \
             --slot {flags}"
        )
    }
}

/// Switches to the only other slot if `unnamed` allows that, or else warns. Returns whether it switched.
pub(crate) async fn follow(
    choice: &mut Choice,
    installation: &Installation,
    unnamed: UnnamedSlot,
    reporter: &dyn Reporter,
) -> Result<bool, Fault> {
    let Some(others) = OtherSlots::find(installation, &choice.config).await? else { return Ok(false) };
    if unnamed != UnnamedSlot::IsDefault
        && let Some(relay) = &others.only
    {
        let changed = Box::pin(as_relay(choice, installation, relay)).await?;
        if unnamed == UnnamedSlot::OfOnlyRelay || Box::pin(continues_run(&changed.config, relay)).await? {
            reporter.remark(&format!("using --slot {}, which the relay of this database uses", relay.slot));
            *choice = *changed;
            return Ok(true);
        }
    }
    reporter.warn(&others.warning());
    Ok(false)
}

/// Returns the configuration with the slot of a relay, and with its publication and source unless others are named.
async fn as_relay(given: &Choice, installation: &Installation, relay: &RelayRecord) -> Result<Box<Choice>, Fault> {
    let RelayRecord { slot, publication, .. } = relay;
    let mut choice = Box::new(Choice { inputs: given.inputs.clone(), config: given.config.clone() });
    choice.inputs.invocation.slot = Some(slot.clone());
    choice.assume("postgres.slot", slot);
    let source = &choice.config.relay.source;
    // A checkpoint has only the fingerprint of its publication, so look up the name of the publication that matches.
    let name = publication_of(source, publication.as_deref().unwrap_or_default()).await?;
    if let Some(name) = name.filter(|name| *name != source.publication && publication.is_some()) {
        choice.assume("postgres.publication", &name);
        choice.inputs.invocation.publication = Some(choice.config.relay.source.publication.clone());
        choice.config.relay.invocation.clone_from(&choice.inputs.invocation);
    }
    follow_polling(&mut choice, installation).await?;
    Ok(choice)
}

/// Returns whether a relay belongs to `waljet run`, and has read exactly what this configuration would. Otherwise,
/// adopting its slot would confirm, and so lose, events of tables that this configuration does not publish.
async fn continues_run(config: &Config, relay: &RelayRecord) -> Result<bool, Fault> {
    let source = &config.relay.source;
    let none_unless_transient = |fault: Fault| if fault.action == Action::Retry { Err(fault) } else { Ok(None) };
    if !relay.is_established || relay.polls() != config.relay.polls() {
        return Ok(false);
    }
    // A relay that reads the WAL must have used a publication with the same settings.
    if !relay.polls() && fingerprint(source).await.or_else(none_unless_transient)? != relay.publication {
        return Ok(false);
    }
    // `waljet serve` records its location in the database, and `waljet run` does not.
    let location = or_default_if_denied(Installation::inspect(source).await?.location().await)?;
    let belongs_to_serve = location.is_some_and(|location| location.is_of_slot);
    Ok(!belongs_to_serve)
}

/// Adopts the source that `waljet serve` chose, and returns its record. `None` if it has never used the database.
pub(super) async fn follow_serve(
    choice: &mut Choice,
    installation: &Installation,
) -> Result<Option<InstallationLocation>, Fault> {
    let Some(location) = or_default_if_denied(installation.location().await)? else { return Ok(None) };
    follow_polling(choice, installation).await.map(|()| Some(location))
}

async fn relays(installation: &Installation, Config { relay, .. }: &Config) -> Result<Relays, Fault> {
    or_default_if_denied(installation.relays(&relay.source, &relay.stream.stream).await)
}

/// Treats a privilege error as an empty result. A command that really needs these tables reports the error later.
fn or_default_if_denied<T: Default>(read: Result<T, Fault>) -> Result<T, Fault> {
    read.or_else(|fault| if fault.code == PRIVILEGE { Ok(T::default()) } else { Err(fault) })
}

/// Switches to polling if the relay of the configured slot polls. `waljet serve` can choose that by itself, so the
/// configuration does not show it.
async fn follow_polling(choice: &mut Choice, installation: &Installation) -> Result<(), Fault> {
    if !choice.config.relay.polls() && relays(installation, &choice.config).await?.own.is_some_and(|own| own.polls()) {
        choice.assume("postgres.source", "poll");
    }
    Ok(())
}

impl Choice {
    /// Applies a value found in the database, unless the user has set the key, or the value conflicts with others.
    fn assume(&mut self, key: &'static str, value: &str) {
        let mut inputs = self.inputs.clone();
        inputs.flags.push((key, "of the relay", value.to_owned()));
        if !waljet_config::read(&self.inputs).0.is_given(key)
            && let Ok(config) = waljet_config::load(&inputs)
        {
            *self = Self { inputs, config };
        }
    }
}
