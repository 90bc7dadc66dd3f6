//! Parses the responses of the JetStream API, for this crate's readers and for the relay.

use std::error::Error;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// JetStream's error code for a stream that does not exist.
pub const NO_STREAM: u64 = 10059;
/// JetStream's error codes for a message that does not exist.
const NO_MESSAGE: [u64; 2] = [10037, 10043];
/// An upper bound on the size of an error response.
const MAX_ERROR_LEN: usize = 4096;

/// Why a response does not contain the requested data.
#[derive(Debug)]
pub enum ResponseError {
    /// The server has responded with an error.
    Server {
        /// JetStream's own error code, or the class of the error if the server has sent none.
        err_code: u64,
        /// The server's text.
        description: String,
    },
    /// The response is not a valid JetStream response.
    Unreadable(Box<dyn Error + Send + Sync>),
}

/// The `error` object of a response.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ErrorDetails {
    /// The class of the error, as in HTTP.
    pub code: u64,
    /// JetStream's own error code, or 0.
    pub err_code: u64,
    /// The server's text.
    pub description: String,
}

/// A message in a response to `STREAM.MSG.GET`. Its headers and its body are decoded only on request.
#[derive(Debug, Deserialize)]
pub struct EncodedMessage {
    /// The message's stream sequence.
    pub seq: u64,
    /// The subject under which it is stored.
    #[serde(default)]
    pub subject: String,
    /// When the stream stored it, as in RFC 3339.
    #[serde(default)]
    pub time: String,
    hdrs: Option<String>,
    #[serde(default)]
    data: String,
}

impl EncodedMessage {
    /// Decodes the header block.
    pub fn headers(&self) -> Result<Vec<u8>, ResponseError> {
        decode(self.hdrs.as_deref().unwrap_or_default())
    }

    /// Decodes the body.
    pub fn body(&self) -> Result<Vec<u8>, ResponseError> {
        decode(&self.data)
    }
}

/// Parses a response, or the error in it.
pub fn parse<T: DeserializeOwned>(response: &[u8]) -> Result<T, ResponseError> {
    #[derive(Deserialize)]
    struct ErrorResponse {
        error: ErrorDetails,
    }
    // A response with an error is short and contains nothing else. A message may be large, so it is parsed only once.
    if response.len() < MAX_ERROR_LEN
        && let Ok(ErrorResponse { error }) = serde_json::from_slice(response)
    {
        let err_code = if error.err_code == 0 { error.code } else { error.err_code };
        return Err(ResponseError::Server { err_code, description: error.description });
    }
    serde_json::from_slice(response).map_err(|cause| ResponseError::Unreadable(cause.into()))
}

/// Parses a response to `STREAM.MSG.GET`; `None` if the message does not exist.
pub fn message(response: &[u8]) -> Result<Option<EncodedMessage>, ResponseError> {
    #[derive(Deserialize)]
    struct MessageResponse {
        message: EncodedMessage,
    }
    match parse(response) {
        Ok(MessageResponse { message }) => Ok(Some(message)),
        Err(ResponseError::Server { err_code, .. }) if NO_MESSAGE.contains(&err_code) => Ok(None),
        // For a deleted sequence, 2.9 responds with a 404 and the text of its storage layer.
        Err(ResponseError::Server { description, .. })
            if description.contains("message") && description.contains("not found") =>
        {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

fn decode(base64: &str) -> Result<Vec<u8>, ResponseError> {
    STANDARD.decode(base64).map_err(|cause| ResponseError::Unreadable(cause.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_about_the_message_means_that_there_is_none() {
        let is_none = |error: &str| matches!(message(format!(r#"{{"error":{error}}}"#).as_bytes()), Ok(None));
        assert!(is_none(r#"{"code":404,"err_code":10037,"description":"no message found"}"#));
        assert!(is_none(r#"{"code":404,"description":"message not found"}"#));
        assert!(!is_none(r#"{"code":404,"err_code":10059,"description":"stream not found"}"#));
        assert!(matches!(message(b"{}"), Err(ResponseError::Unreadable(_))));
    }

    #[test]
    fn a_body_that_is_not_base64_does_not_become_an_empty_one() {
        let body = |data: &str| {
            let found = message(format!(r#"{{"message":{{"seq":7,"data":"{data}"}}}}"#).as_bytes());
            found.ok().flatten().and_then(|found| found.body().ok())
        };
        assert_eq!(body("aGk="), Some(b"hi".to_vec()));
        assert_eq!(body("!"), None);
    }
}
