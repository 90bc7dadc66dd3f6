//! The WAL client, with or without TLS.
//!
//! The crate's own TLS would bring a second crypto provider into the workspace. So with TLS, the crate's functions for the protocol run on
//! our connection. As in its client, a task reads through a buffer and passes on each message through a channel.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use pgwire_replication::protocol::framing::{MessageReader, write_copy_data, write_query, write_startup_message};
use pgwire_replication::protocol::{
    ReplicationCopyData, encode_standby_status_update, parse_copy_data, parse_error_response,
};
use pgwire_replication::{Lsn, ReplicationClient, ReplicationConfig, ReplicationEvent};
use tokio::io::BufReader;
use tokio::sync::{mpsc, watch};
use tokio_postgres::Config;
use waljet_pgoutput::PgOutputMessage;
use waljet_testbed::SLOT;

use crate::connect;
use crate::contestant::PUBLICATION;

/// The size of the read buffer in the crate's client.
const BUFFER: usize = 128 * 1024;
/// Version 3.0 of PostgreSQL's protocol.
const PROTOCOL: i32 = 3 << 16;
/// The time between two statuses while messages arrive.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

pub(super) enum Client {
    Plain(ReplicationClient),
    Tls { events: mpsc::Receiver<Result<ReplicationEvent>>, applied: watch::Sender<Lsn> },
}

impl Client {
    pub(super) async fn connect(url: &str) -> Result<Self> {
        let parsed: Config = url.parse()?;
        let (host, port) = connect::address(&parsed)?;
        let user = parsed.get_user().context("the URL names no user")?;
        let mut config = ReplicationConfig::new(host, user, "", parsed.get_dbname().unwrap_or(user), SLOT, PUBLICATION);
        config.port = port;
        if !connect::uses_tls() {
            return Ok(Self::Plain(ReplicationClient::connect(config).await?));
        }
        let ((sender, events), (applied, receiver)) = (mpsc::channel(config.buffer_events), watch::channel(Lsn(0)));
        tokio::spawn(async move {
            if let Err(error) = read(&parsed, &config, &sender, &receiver).await {
                // Without a receiver, the process is ending anyway.
                let _ = sender.send(Err(error)).await;
            }
        });
        Ok(Self::Tls { events, applied })
    }

    pub(super) async fn recv(&mut self) -> Result<Option<ReplicationEvent>> {
        match self {
            Self::Plain(client) => Ok(client.recv().await?),
            Self::Tls { events, .. } => events.recv().await.transpose(),
        }
    }

    pub(super) fn update_applied_lsn(&self, lsn: Lsn) {
        match self {
            Self::Plain(client) => client.update_applied_lsn(lsn),
            Self::Tls { applied, .. } => applied.send_modify(|applied| *applied = lsn),
        }
    }
}

async fn read(
    server: &Config,
    config: &ReplicationConfig,
    events: &mpsc::Sender<Result<ReplicationEvent>>,
    applied: &watch::Receiver<Lsn>,
) -> Result<()> {
    let mut stream = BufReader::with_capacity(BUFFER, connect::postgres(server).await?);
    let login = [("user", config.user.as_str()), ("database", &config.database), ("replication", "database")];
    write_startup_message(&mut stream, PROTOCOL, &login).await?;
    let start =
        format!("START_REPLICATION SLOT {SLOT} LOGICAL 0/0 (proto_version '1', publication_names '{PUBLICATION}')");
    write_query(&mut stream, &start).await?;
    let (mut reader, mut last_status) = (MessageReader::new(), Instant::now());
    loop {
        let message = reader.read(&mut stream).await?;
        if message.is_error() {
            bail!("PostgreSQL refuses: {}", parse_error_response(&message.payload));
        }
        if !message.is_copy_data() {
            continue;
        }
        let status_is_due = match parse_copy_data(message.payload)? {
            ReplicationCopyData::KeepAlive { reply_requested, .. } => reply_requested,
            ReplicationCopyData::XLogData { wal_start, wal_end, server_time_micros, data } => {
                let event = if data.starts_with(b"C")
                    && let PgOutputMessage::Commit(commit) = PgOutputMessage::decode(data.clone())?
                {
                    let (lsn, end_lsn) = (Lsn(commit.commit_lsn.0), Lsn(commit.end_lsn.0));
                    ReplicationEvent::Commit { lsn, end_lsn, commit_time_micros: commit.commit_time.0 }
                } else {
                    ReplicationEvent::XLogData { wal_start, wal_end, server_time_micros, data }
                };
                events.send(Ok(event)).await.ok().context("nobody takes the messages")?;
                stream.buffer().is_empty() && last_status.elapsed() >= STATUS_INTERVAL
            }
        };
        if status_is_due {
            let status = encode_standby_status_update(*applied.borrow(), 0, false);
            write_copy_data(&mut stream, &status).await?;
            last_status = Instant::now();
        }
    }
}
