//! Lets a command read the outbox as the relay of its database does: with its slot and its publication, or by polling.

use waljet_config::Config;
use waljet_fault::{Fault, Hint, hint};
use waljet_job::Reporter;
use waljet_postgres::installation::{Installation, Relay, Relays};
use waljet_postgres::publication_of;
use waljet_relay::CheckpointStore;

use super::Choice;

/// The checkpoint of `waljet dev`, whose stream ends with its process.
const OF_DEV: &str = "waljet_dev";

/// The slots that a command may mean if it names none, and the default one has no installation.
pub(crate) struct OtherSlots {
    names: Vec<String>,
    /// Set if there is one, and its checkpoint shows that it is the relay of this outbox and this stream.
    only: Option<Relay>,
}

impl OtherSlots {
    /// Returns `None` if the configured slot is meant, or there is no other.
    pub(crate) async fn find(installation: &Installation, config: &Config) -> Option<Self> {
        let relay = &config.relay;
        if config.servers.names_slot
            || !installation.has("checkpoint")
            || relay.checkpoint.store != CheckpointStore::Postgres
        {
            return None;
        }
        let slots = installation.usable_slots().await.ok().filter(|slots| !slots.contains(&relay.source.slot))?;
        let Relays { own, mut others } =
            installation.relays(&relay.source, &relay.stream.stream).await.unwrap_or_default();
        others.retain(|other| !other.has_other_tables && other.slot != OF_DEV);
        // Before a relay's first start, or without the right to read checkpoints, a slot may be that of another program.
        let names = if others.is_empty() { slots } else { others.iter().map(|other| other.slot.clone()).collect() };
        (own.is_none() && !names.is_empty()).then(|| Self { only: others.pop().filter(|_| others.is_empty()), names })
    }

    /// Names them for a command that continues with the default slot.
    pub(crate) fn warning(&self) -> Hint {
        let flags = self.names.join(" or --slot ");
        hint!(
            "no slot is named, and the default one is not set up here; if you mean an existing one, add --slot {flags}"
        )
    }
}

/// Changes to the only other slot if the command `reads`, and otherwise names the others.
pub(super) async fn follow(
    choice: &mut Choice,
    installation: &Installation,
    reads: bool,
    reporter: &dyn Reporter,
) -> Result<(), Fault> {
    let Some(others) = OtherSlots::find(installation, &choice.config).await else { return Ok(()) };
    let Some(Relay { slot, publication, .. }) = others.only.as_ref().filter(|_| reads) else {
        reporter.warn(&others.warning());
        return Ok(());
    };
    reporter.remark(&format!("using --slot {slot}, which the relay of this database has"));
    choice.inputs.invocation.slot = Some(slot.clone());
    choice.assume("postgres.slot", slot);
    let source = &choice.config.relay.source;
    let name = publication_of(source, publication.as_deref().unwrap_or_default()).await?;
    if let Some(name) = name.filter(|name| *name != source.publication && publication.is_some()) {
        choice.assume("postgres.publication", &name);
        choice.inputs.invocation.publication = Some(choice.config.relay.source.publication.clone());
    }
    follow_polling(choice, installation).await
}

/// Polls if the relay of the configured slot does. No setting shows that choice of `waljet serve`.
pub(super) async fn follow_polling(choice: &mut Choice, installation: &Installation) -> Result<(), Fault> {
    let relay = &choice.config.relay;
    if !relay.polls()
        && installation.relays(&relay.source, &relay.stream.stream).await?.own.is_some_and(|own| own.polls())
    {
        choice.assume("postgres.source", "poll");
    }
    Ok(())
}

impl Choice {
    /// Takes a value that the database shows, unless the user has given one, or it does not fit the other settings.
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
