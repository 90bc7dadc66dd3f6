//! Publishes the maximum message size to the client libraries, so that `publish` can warn. A producer only has the
//! database, and may have no privilege in schema `waljet`. So the limit is stored in the schema's comment, which every
//! role can read.

use futures_util::future::BoxFuture;
use waljet_fault::Fault;

use super::presence::{COMMENT, add_mark};
use crate::options::SourceOptions;
use crate::sql::quote_literal;

/// Records the message size limit of this relay's stream. Does nothing if the role does not own the schema.
pub fn note_message_limit(source: &SourceOptions, bytes: usize) -> BoxFuture<'_, Result<(), Fault>> {
    // **Stored data**, which must never be reworded. The key is safe in a regular expression, because the name of a
    // slot has only letters, digits and underscores.
    let key = format!("waljet.max_message {}", source.slot);
    let (mark, older) = (quote_literal(&format!("[{key}: {bytes}]")), quote_literal(&format!(" ?[[]{key}: [0-9]+]")));
    Box::pin(async move {
        let others = format!("regexp_replace({COMMENT}, {older}, '')");
        add_mark(&source.connect, "note the largest size of a message", &others, &mark).await
    })
}
