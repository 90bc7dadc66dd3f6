//! The stream of `waljet dev`, which is deleted when the database is recreated or reset.
//!
//! On a server that somebody else has started, a stream may be that of another installation. So `waljet dev` marks the
//! stream that it creates there, and never removes one without that mark.

use serde_json::Value;
use waljet_config::Config;
use waljet_fault::{Fault, shell_operand};
use waljet_jetstream::Client;
use waljet_job::halt;
use waljet_ops::error::DEV;

/// The error code of JetStream for a stream that does not exist.
const NO_STREAM: u64 = 10059;

/// Who created the configured stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamOwner {
    /// The stream does not exist.
    Nobody,
    /// `waljet dev` has created it for this database.
    Dev,
    /// Anybody else.
    Other,
}

pub(super) struct DevStream<'a> {
    config: &'a Config,
    client: Client,
}

impl<'a> DevStream<'a> {
    pub(super) async fn connect(config: &'a Config) -> Result<Self, Fault> {
        Ok(Self { config, client: Box::pin(waljet_jetstream::connect(&config.relay.nats)).await? })
    }

    pub(super) async fn owner(&self) -> Result<StreamOwner, Fault> {
        Ok(match self.request("read", "INFO", String::new()).await? {
            None => StreamOwner::Nobody,
            Some(info) if description(&info["config"]).contains(&self.mark()) => StreamOwner::Dev,
            Some(_) => StreamOwner::Other,
        })
    }

    /// Marks the stream in its description, since older servers have no metadata.
    pub(super) async fn mark_as_own(&self) -> Result<(), Fault> {
        let Some(mut info) = self.request("read", "INFO", String::new()).await? else { return Ok(()) };
        let mut settings = info["config"].take();
        settings["description"] = format!("{} {}", description(&settings), self.mark()).trim_start().into();
        self.request("mark", "UPDATE", settings.to_string()).await.map(drop)
    }

    /// Deletes the stream, and returns whether it existed. A purge would keep the message ids in the duplicate window,
    /// and NATS would drop new events with the same ids.
    pub(super) async fn delete(&self) -> Result<bool, Fault> {
        Ok(self.request("empty", "DELETE", String::new()).await?.is_some())
    }

    /// Returns the text that marks a stream as ours. It is **stored data**, which must never be reworded.
    fn mark(&self) -> String {
        format!("[waljet.dev: {}]", self.config.relay.source.connect.dbname())
    }

    /// Sends `action` to the JetStream API; `verb` describes it in errors. Returns `None` if there is no stream.
    async fn request(&self, verb: &str, action: &str, body: String) -> Result<Option<Value>, Fault> {
        let (nats, stream) = (&self.config.relay.nats, &self.config.relay.stream.stream);
        let failed = || halt(DEV, format!("could not {verb} stream {stream:?}"));
        let subject = format!("{}.STREAM.{action}.{stream}", nats.js_prefix().trim_end_matches('.'));
        let response = self.client.request(subject, body.into()).await.map_err(|error| failed().cause(error))?;
        let response: Value = serde_json::from_slice(&response.payload).map_err(|error| failed().cause(error))?;
        match &response["error"] {
            Value::Null => Ok(Some(response)),
            error if error["err_code"] == NO_STREAM => Ok(None),
            error => Err(failed().cause(error["description"].to_string())),
        }
    }
}

/// Returns the fault for a reset that would have to remove the stream of somebody else.
pub(super) fn not_own(config: &Config) -> Fault {
    let stream = &config.relay.stream.stream;
    let what = format!("a reset has to remove stream {stream:?}, but waljet dev has not created it for this database");
    halt(DEV, what).hint(format!(
        "start waljet dev without NATS_URL and nats.url, so that it uses its own server; or, if nobody else uses the \
         stream, stop waljet dev and remove the stream once: nats stream rm {}",
        shell_operand(stream)
    ))
}

fn description(settings: &Value) -> &str {
    settings["description"].as_str().unwrap_or_default()
}
