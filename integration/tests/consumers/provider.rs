//! A payment provider that remembers idempotency keys, for the recipes with effects outside the database.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// What was paid, by its key; for as long as the test's runtime runs.
#[derive(Clone, Default)]
pub(crate) struct Provider {
    paid: Arc<Mutex<HashMap<String, String>>>,
    /// The requests for a payment, also the repeated ones.
    requests: Arc<AtomicUsize>,
}

/// Reads it as a web server does: the path ends at a question mark, and is percent-encoded.
fn last_segment(target: &str) -> Result<String> {
    let segment = target.split('?').next().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
    let mut parts = segment.split('%');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let (hex, plain) = part.split_at_checked(2).context("two digits")?;
        bytes.push(u8::from_str_radix(hex, 16)?);
        bytes.extend(plain.bytes());
    }
    Ok(String::from_utf8(bytes)?)
}

impl Provider {
    /// Listens, and returns its address.
    pub(crate) async fn start(&self) -> Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let provider = self.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let provider = provider.clone();
                // Clients are killed in the middle of a request.
                tokio::spawn(async move { provider.serve(client).await });
            }
        });
        Ok(url)
    }

    /// How many payments there are.
    pub(crate) fn payments(&self) -> usize {
        self.paid.lock().unwrap().len()
    }

    /// How often a payment was requested.
    pub(crate) fn requests(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }

    async fn serve(&self, client: TcpStream) -> Result<()> {
        client.set_nodelay(true)?;
        let mut client = BufReader::new(client);
        loop {
            let (mut request, mut key, mut length) = (String::new(), String::new(), 0);
            if client.read_line(&mut request).await? == 0 {
                return Ok(());
            }
            loop {
                let mut line = String::new();
                client.read_line(&mut line).await?;
                let Some((name, value)) = line.trim_end().split_once(": ") else { break };
                match name.to_ascii_lowercase().as_str() {
                    "idempotency-key" => value.clone_into(&mut key),
                    "content-length" => length = value.parse()?,
                    _ => {}
                }
            }
            let mut order = vec![0; length];
            client.read_exact(&mut order).await?;
            let paid = if request.starts_with("POST ") {
                self.requests.fetch_add(1, Ordering::Relaxed);
                let mut paid = self.paid.lock().unwrap();
                let next =
                    format!("{{\"id\": \"pay_{}\", \"order\": {:?}}}", paid.len(), String::from_utf8_lossy(&order));
                Some(paid.entry(key).or_insert(next).clone())
            } else {
                let path = request.split(' ').nth(1).context("a path")?;
                self.paid.lock().unwrap().get(&last_segment(path)?).cloned()
            };
            let (status, body) = paid.map_or(("404 Not Found", String::new()), |paid| ("200 OK", paid));
            let answer = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            client.write_all(answer.as_bytes()).await?;
        }
    }
}
