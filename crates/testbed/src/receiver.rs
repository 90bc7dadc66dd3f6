//! An endpoint for webhooks that can misbehave. It writes its own bytes, since an HTTP library would correct them.
//!
//! Like many real receivers, it knows only bodies with a `Content-Length`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// A request, as it was sent.
#[derive(Clone, Debug, Default)]
pub struct Received {
    /// The request line and the headers.
    pub head: String,
    /// The body.
    pub body: Vec<u8>,
    /// The number of its connection.
    pub connection: u64,
}

impl Received {
    /// Returns the path without its first slash.
    #[must_use]
    pub fn path(&self) -> &str {
        self.head.split(' ').nth(1).unwrap_or_default().trim_start_matches('/')
    }

    /// Returns all headers.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &str)> {
        self.head.lines().skip(1).filter_map(|line| line.split_once(':')).map(|(name, value)| (name, value.trim()))
    }

    /// Returns a header; empty if there is none.
    #[must_use]
    pub fn header(&self, wanted: &str) -> &str {
        self.headers().find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map_or("", |(_, value)| value)
    }

    /// Returns a number in the payload, which is in an envelope; 0 if there is none.
    #[must_use]
    pub fn number(&self, member: &str) -> u64 {
        serde_json::from_slice::<serde_json::Value>(&self.body).unwrap_or_default()["data"][member]
            .as_u64()
            .unwrap_or(0)
    }
}

/// What the receiver does after it has read a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Responds with this status, and without a body.
    Status(u16),
    /// Responds with 200 after this delay.
    Late(Duration),
    /// Sends these bytes.
    Raw(String),
    /// Sends the first text, and then repeats the second one at this interval.
    Endless(&'static str, String, Duration),
    /// Waits until the client closes the connection.
    Never,
    /// Closes the connection.
    Close,
}

impl Reply {
    /// Responds with one header and a body.
    #[must_use]
    pub fn with(status: u16, header: &str, body: &str) -> Self {
        Self::Raw(format!("HTTP/1.1 {status} X\r\n{header}\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
    }
}

/// Listens on a port of `127.0.0.1` until it is dropped.
#[derive(Debug)]
pub struct Receiver {
    port: u16,
    _task: JoinSet<()>,
}

impl Receiver {
    /// Starts the receiver.
    pub fn start(reply: impl Fn(&Received) -> Reply + Send + Sync + 'static) -> Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, 1], 0).into())?;
        let (listener, reply, mut task) = (socket.listen(4096)?, Arc::new(reply), JoinSet::new());
        let port = listener.local_addr()?.port();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            for number in 1..=u64::MAX {
                match listener.accept().await {
                    Ok((socket, _)) => drop(connections.spawn(serve(socket, number, reply.clone()))),
                    // Too many files are open.
                    Err(_) => sleep(Duration::from_millis(10)).await,
                }
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(Self { port, _task: task })
    }

    /// Returns its port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the URL of a path.
    #[must_use]
    pub fn url(&self, path: &str) -> String {
        format!("http://127.0.0.1:{}/{path}", self.port)
    }
}

async fn serve(socket: TcpStream, connection: u64, reply: Arc<impl Fn(&Received) -> Reply>) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let (mut socket, mut request) = (BufReader::new(socket), Received { connection, ..Received::default() });
    let empty = |status: u16| format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n");
    loop {
        request.head.clear();
        while !request.head.ends_with("\r\n\r\n") {
            if socket.read_line(&mut request.head).await? == 0 {
                return Ok(());
            }
        }
        request.body.resize(request.header("content-length").parse().unwrap_or(0), 0);
        socket.read_exact(&mut request.body).await?;
        let response = match reply(&request) {
            Reply::Status(status) => empty(status),
            Reply::Late(time) => {
                sleep(time).await;
                empty(200)
            }
            Reply::Raw(text) => text,
            Reply::Endless(first, again, pause) => {
                socket.write_all(first.as_bytes()).await?;
                loop {
                    socket.write_all(again.as_bytes()).await?;
                    sleep(pause).await;
                }
            }
            Reply::Never => continue,
            Reply::Close => return Ok(()),
        };
        socket.write_all(response.as_bytes()).await?;
    }
}
