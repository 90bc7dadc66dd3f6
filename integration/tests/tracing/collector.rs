//! A collector for OTLP over HTTP that can also misbehave.

use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, ensure};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use waljet_integration::LIMIT;
use waljet_testbed::{Authority, wait_for};

/// What it does with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Manner {
    Takes,
    /// Answers with a status and an empty body.
    Refuses(u16),
    /// Answers with bytes that are not HTTP.
    Babbles,
    /// Never answers.
    Hangs,
}

/// A request that it was sent.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) head: String,
    pub(crate) content: ExportTraceServiceRequest,
}

impl Request {
    pub(crate) fn spans(&self) -> impl Iterator<Item = &Span> {
        self.content.resource_spans.iter().flat_map(|of| &of.scope_spans).flat_map(|of| &of.spans)
    }
}

/// The collector; it listens for as long as the test's runtime runs.
pub(crate) struct Collector {
    pub(crate) port: u16,
    state: Arc<Mutex<State>>,
}

struct State {
    manner: Manner,
    requests: Vec<Request>,
    /// Requests that were not taken.
    refused: usize,
}

impl Collector {
    /// Listens; with TLS where there is a folder with a certificate.
    pub(crate) async fn start(manner: Manner, authority: Option<&Authority>) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let port = listener.local_addr()?.port();
        let state = Arc::new(Mutex::new(State { manner, requests: Vec::new(), refused: 0 }));
        let tls = authority.map(acceptor).transpose()?;
        let shared = Arc::clone(&state);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (state, tls) = (Arc::clone(&shared), tls.clone());
                tokio::spawn(async move {
                    match tls {
                        // A client that goes away, or does not trust it, is no fault of the test's.
                        Some(tls) => match tls.accept(stream).await {
                            Ok(stream) => serve(stream, &state).await,
                            Err(error) => Err(error.into()),
                        },
                        None => serve(stream, &state).await,
                    }
                });
            }
        });
        Ok(Self { port, state })
    }

    pub(crate) fn behave(&self, manner: Manner) {
        self.state.lock().unwrap().manner = manner;
    }

    pub(crate) fn requests(&self) -> Vec<Request> {
        self.state.lock().unwrap().requests.clone()
    }

    /// Waits until it was sent this many spans, and returns them.
    pub(crate) async fn spans(&self, count: usize) -> Result<Vec<Span>> {
        wait_for(&format!("{count} spans"), LIMIT, async || {
            let spans: Vec<Span> = self.requests().iter().flat_map(Request::spans).cloned().collect();
            ensure!(spans.len() >= count, "{} came", spans.len());
            Ok::<_, anyhow::Error>(Some(spans))
        })
        .await
    }

    /// How many requests were not taken.
    pub(crate) fn refused(&self) -> usize {
        self.state.lock().unwrap().refused
    }

    /// Waits until more than `before` requests were refused.
    pub(crate) async fn refuses_more_than(&self, before: usize) -> Result<()> {
        wait_for("a request that is not taken", LIMIT, async || self.refused() > before).await.map(drop)
    }
}

pub(crate) fn acceptor(authority: &Authority) -> Result<TlsAcceptor> {
    let chain = CertificateDer::pem_file_iter(authority.path("server.crt"))?.collect::<Result<Vec<_>, _>>()?;
    let key = PrivateKeyDer::from_pem_file(authority.path("server.key"))?;
    let provider = Arc::new(waljet_tls::ring_provider());
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    Ok(Arc::new(builder.with_no_client_auth().with_single_cert(chain, key)?).into())
}

/// Answers the requests of a connection.
async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, state: &Mutex<State>) -> Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(stream.read_line(&mut head).await? > 0, "the connection ended");
        }
        let length =
            head.lines().find_map(|line| line.to_ascii_lowercase().strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.context("a request without a length")?];
        stream.read_exact(&mut body).await?;
        let manner = {
            let mut state = state.lock().unwrap();
            match state.manner {
                Manner::Takes => {
                    let content = ExportTraceServiceRequest::decode(body.as_slice())?;
                    state.requests.push(Request { head, content });
                }
                _ => state.refused += 1,
            }
            state.manner
        };
        let answer = match manner {
            Manner::Takes => {
                "HTTP/1.1 200 OK\r\nContent-Type: application/x-protobuf\r\nContent-Length: 0\r\n\r\n".to_owned()
            }
            Manner::Refuses(status) => format!("HTTP/1.1 {status} No\r\nContent-Length: 0\r\n\r\n"),
            Manner::Babbles => "\u{1}\u{2}blah\r\n".to_owned(),
            Manner::Hangs => return std::future::pending().await,
        };
        stream.write_all(answer.as_bytes()).await?;
        stream.flush().await?;
    }
}

/// Returns the text of an attribute.
pub(crate) fn text<'a>(attributes: &'a [KeyValue], name: &str) -> Option<&'a str> {
    let found = attributes.iter().find(|attribute| attribute.key == name)?;
    match found.value.as_ref()?.value.as_ref()? {
        Value::StringValue(text) => Some(text),
        _ => None,
    }
}
