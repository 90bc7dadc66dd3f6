//! The upper limit: a hyper client that sends one body from memory again and again. It reads no stream, signs nothing and saves nothing.

use anyhow::Result;
use bytes::Bytes;
use http::{Request, Uri};
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use tokio::task::JoinSet;

use super::setup::PAYLOAD_BYTES;

/// Sends the requests on one thread, as the deliverer does.
pub(super) fn send(uri: &Uri, requests: usize, concurrency: usize) -> Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let (client, mut workers) = (Client::builder(TokioExecutor::new()).build(connector), JoinSet::new());
        for _ in 0..concurrency {
            let (client, uri) = (client.clone(), uri.clone());
            workers.spawn(async move {
                for _ in 0..requests / concurrency {
                    let request = Request::post(&uri).header("content-type", "application/json");
                    client
                        .request(request.body(Full::new(Bytes::from_static(&[b'1'; PAYLOAD_BYTES])))?)
                        .await?
                        .collect()
                        .await?;
                }
                Ok(())
            });
        }
        workers.join_all().await.into_iter().collect()
    })
}
