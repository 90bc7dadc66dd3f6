//! The commands of a replication session (PostgreSQL manual, section 55.4).

use tokio::io::{AsyncRead, AsyncWrite};
use waljet_event::{History, Lsn};
use waljet_fault::Fault;
use waljet_pipeline::Identity;

use crate::connect::server_error::at_replication_command;
use crate::connect::wire::Wire;
use crate::error;
use crate::sql::quote_ident;

/// Reads the cluster, its timeline, and the end of the flushed WAL.
pub(crate) async fn identify_system<S: AsyncRead + AsyncWrite + Unpin>(wire: &mut Wire<S>) -> Result<Identity, Fault> {
    let rows = wire.query("identify the system", "IDENTIFY_SYSTEM").await.map_err(at_replication_command)?;
    let parse = || {
        let mut values = rows.first()?.iter();
        let mut text = || values.next()?.as_deref();
        let history = History { system_id: text()?.parse().ok()?, timeline: text()?.parse().ok()? };
        Some(Identity::new(history, text()?.parse().ok()?))
    };
    parse().ok_or_else(|| error::protocol("its response to IDENTIFY_SYSTEM is not valid"))
}

/// Like [`identify_system`], with the ends of earlier timelines.
pub(crate) async fn identity<S: AsyncRead + AsyncWrite + Unpin>(wire: &mut Wire<S>) -> Result<Identity, Fault> {
    let system = identify_system(wire).await?;
    Ok(Identity { switch_points: switch_points(wire, system.history.timeline).await?, ..system })
}

/// Reads where earlier timelines ended.
pub(crate) async fn switch_points<S: AsyncRead + AsyncWrite + Unpin>(
    wire: &mut Wire<S>,
    timeline: u32,
) -> Result<Vec<(u32, Lsn)>, Fault> {
    // The first timeline has no history file.
    if timeline <= 1 {
        return Ok(Vec::new());
    }
    let rows = wire.query("read the timeline's history", &format!("TIMELINE_HISTORY {timeline}")).await?;
    let content = rows.first().and_then(|row| row.get(1)).and_then(Option::as_deref).unwrap_or_default();
    Ok(parse_history(content))
}

/// Reads a history file: lines of timeline, switch point and reason; `#` starts a comment.
fn parse_history(content: &str) -> Vec<(u32, Lsn)> {
    let parse = |line: &str| {
        let mut fields = line.split_whitespace();
        Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
    };
    content.lines().filter(|line| !line.trim_start().starts_with('#')).filter_map(parse).collect()
}

/// The `pgoutput` options of `START_REPLICATION`: what the server should send, and in which form.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Values {
    /// Whether to send logical messages, too.
    pub(crate) messages: bool,
    /// Whether to send columns in binary form.
    pub(crate) binary: bool,
    /// Whether to send large transactions before their commit.
    pub(crate) streaming: bool,
}

/// Starts the stream at `from`, or at the slot's position if that is later.
pub(crate) async fn start<S: AsyncRead + AsyncWrite + Unpin>(
    wire: &mut Wire<S>,
    slot: &str,
    publication: &str,
    values: Values,
    from: Lsn,
) -> Result<(), Fault> {
    let context = format!("start replication from slot {slot:?}");
    wire.copy_both(&context, &start_command(slot, publication, values, from)).await
}

fn start_command(slot: &str, publication: &str, values: Values, from: Lsn) -> String {
    // The server parses the option as a literal, and its content as a list of identifiers. So the name is quoted twice.
    // Literals of replication commands have no escapes for backslashes.
    let names = format!("'{}'", quote_ident(publication).replace('\'', "''"));
    let protocol = if values.streaming { "proto_version '2', streaming 'on'" } else { "proto_version '1'" };
    let mut sql =
        format!("START_REPLICATION SLOT {} LOGICAL {from} ({protocol}, publication_names {names}", quote_ident(slot));
    if values.messages {
        sql.push_str(", messages 'true'");
    }
    if values.binary {
        sql.push_str(", binary 'true'");
    }
    sql.push(')');
    sql
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_quoted_twice_where_they_are_parsed_twice() {
        assert_eq!(
            start_command("w", "My \"Pub\",it's", Values::default(), Lsn(0x1_0000_0002)),
            "START_REPLICATION SLOT \"w\" LOGICAL 1/2 (proto_version '1', publication_names '\"My \"\"Pub\"\",it''s\"')"
        );
        assert!(start_command("w", r"a\b", Values::default(), Lsn::ZERO).contains(r#"publication_names '"a\b"'"#));
        let all = Values { messages: true, binary: true, streaming: true };
        assert!(start_command("w", "p", all, Lsn::ZERO).contains("(proto_version '2', streaming 'on', "));
        assert!(start_command("w", "p", all, Lsn::ZERO).ends_with(", messages 'true', binary 'true')"));
    }

    #[test]
    fn a_history_file_gives_where_each_timeline_ended() {
        let content = "1\t0/3000098\tno recovery target specified\n\n# a comment\n2\t0/5000000\tbefore 2026\n";
        assert_eq!(parse_history(content), [(1, Lsn(0x300_0098)), (2, Lsn(0x500_0000))]);
        assert_eq!(parse_history(""), []);
    }
}
