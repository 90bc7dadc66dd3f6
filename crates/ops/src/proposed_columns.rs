//! Proposes column settings for an outbox table that lacks configured columns, using the guesses of `config detect`.
//! `waljet check` and `waljet init` print the proposal, and never apply it.

use waljet_jetstream::existing_streams;
use waljet_pipeline::{Columns, constant};
use waljet_postgres::{TableName, TableSample};
use waljet_relay::RelayOptions;

use crate::detect::plan::{plan, section};
use crate::detect::setting::{Setting, toml};

/// The settings for one table.
pub(crate) struct Proposal {
    pub(crate) table: TableName,
    /// Lines of TOML.
    pub(crate) section: String,
}

/// Returns a proposal for each table that lacks a configured column. Other steps report a table that cannot be read.
pub(crate) async fn of_unfit_tables(relay: &RelayOptions) -> Vec<Proposal> {
    let connect = &relay.source.connect;
    let mut proposals = Vec::new();
    for (index, (table, source)) in relay.outbox.tables.iter().zip(&relay.source.tables).enumerate() {
        let found = waljet_postgres::columns(connect, &source.name).await.unwrap_or_default();
        if found.is_empty() || source.columns.iter().all(|name| found.contains(name)) {
            continue;
        }
        let Ok(mut sample) = TableSample::without_rows(connect, &source.name).await else { continue };
        // The relay's role may be unable to read the table, and NATS may be down. Then only names and types are used.
        let _ = sample.read_rows(connect).await;
        let mut settings = plan(&[sample], &existing_streams(&relay.nats).await.unwrap_or_default());
        // Propose changes to the route and the stream only if a column has the subject. Otherwise keep just `outbox.*`.
        let has_subject = settings.iter().any(|setting| setting.key == "outbox.columns.subject");
        settings.retain(|setting| has_subject || setting.key.starts_with("outbox."));
        keep_configured(&mut settings, &table.columns, &found);
        // The guess was made as if this were the only table. Move its keys from `outbox` to this table's own section,
        // such as `outbox.tables.0`.
        for setting in settings.iter_mut().filter(|setting| setting.key.starts_with("outbox.")) {
            setting.key = setting.key.replacen("outbox", &section(index), 1);
        }
        if !settings.iter().any(|setting| setting.key.ends_with(".null_key")) {
            settings.retain(|setting| !setting.key.ends_with(".table"));
        }
        proposals.push(Proposal { table: source.name.clone(), section: toml(&settings) });
    }
    proposals
}

/// Replaces a guessed column setting with the value that the user has configured, if that value is not the default, and
/// is either a constant (`=VALUE`) or one of the columns that were `found` in the table.
fn keep_configured(settings: &mut [Setting], configured: &Columns, found: &[String]) {
    let values = |of: Columns| {
        [
            ("id", Some(of.id)),
            ("aggregate_type", Some(of.aggregate_type)),
            ("aggregate_id", Some(of.aggregate_id)),
            ("event_type", Some(of.event_type)),
            ("payload", Some(of.payload)),
            ("headers", of.headers),
            ("tenant_id", of.tenant_id),
            ("schema_version", of.schema_version),
            ("sequence", of.sequence),
            ("xid", of.xid),
            ("created_at", of.created_at),
        ]
    };
    let defaults = values(Columns::waljet());
    for (key, value) in values(configured.clone()).into_iter().filter(|value| !defaults.contains(value)) {
        let fits = |value: &String| constant(value).is_some_and(|text| !text.is_empty()) || found.contains(value);
        let setting = settings.iter_mut().find(|setting| setting.key.strip_prefix("outbox.columns.") == Some(key));
        if let Some(setting) = setting
            && let Some(value) = value.filter(fits)
        {
            setting.value = value.into();
            setting.doubts = Vec::new();
        }
    }
}
