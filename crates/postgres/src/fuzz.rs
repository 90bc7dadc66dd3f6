//! Functions for the fuzz targets. Only built with the feature `fuzzing`.

use std::time::Duration;

use tokio::io::{join, sink};
use waljet_fault::Fault;
use waljet_pgoutput::ReplicationMessage;

use crate::connect::options::ConnectOptions;
use crate::connect::server_error::ServerError;
use crate::connect::wire::{Channel, Wire};
use crate::error;

/// A timeout that never expires, since all input is already in memory.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a session with a server that sends these bytes, sends a query, and reads the stream to its end.
///
/// # Errors
///
/// The fault that the relay would report.
pub async fn session(received: &[u8], options: &ConnectOptions) -> Result<(), Fault> {
    let mut wire =
        Wire::start(join(received, sink()), options, &options.endpoints()[0], Channel::default(), LOGIN_TIMEOUT)
            .await?;
    wire.query("ask", "SELECT 1").await?;
    wire.copy_both("start", "START_REPLICATION").await?;
    loop {
        while let Some(message) = wire.frames.next()? {
            match message.tag {
                b'd' => drop(ReplicationMessage::decode(message.payload)),
                b'E' => return Err(ServerError::parse(&message.payload).into_fault("stream")),
                _ => {}
            }
        }
        if wire.frames.fill(&mut wire.stream).await.map_err(|error| error::lost("read", error))? == 0 {
            return Ok(());
        }
    }
}
