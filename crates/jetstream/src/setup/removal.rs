//! Deletes a stream, which only `waljet repair --replace-stream` does.

use waljet_fault::Fault;

use crate::connect::api::JetStreamApi;
use crate::connect::client::{ApiConnection, Reconnect};
use crate::options::NatsOptions;

/// Deletes a stream with its messages and its consumers.
///
/// # Errors
///
/// Any fault of the server, such as a missing permission.
pub async fn delete_stream(nats: &NatsOptions, stream: &str) -> Result<(), Fault> {
    let connection = ApiConnection::open(nats, &[], Reconnect::Once).await?;
    let api = JetStreamApi::new(&connection, nats, nats.connect_timeout);
    api.delete_stream(stream).await.map_err(|error| error.fault("delete the stream", stream))
}
