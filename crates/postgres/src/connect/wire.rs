//! The replication connection before the stream starts: start-up, authentication and simple queries. tokio-postgres
//! does not support replication, so this file speaks PostgreSQL's wire protocol itself. The letters below are that
//! protocol's message types.
//!
//! ```text
//! start-up        -> StartupMessage   <- R… (authentication)  S* K  Z
//! query           -> Q                <- T D* C  Z            or E Z
//! stream          -> Q                <- W, then CopyData in both directions
//! ```

use std::time::Duration;

use bytes::{Buf, Bytes};
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{self, ScramSha256};
use postgres_protocol::message::backend::{
    AUTHENTICATION_TAG, BACKEND_KEY_DATA_TAG, COMMAND_COMPLETE_TAG, DATA_ROW_TAG, ERROR_RESPONSE_TAG,
    NOTICE_RESPONSE_TAG, PARAMETER_STATUS_TAG, READY_FOR_QUERY_TAG, ROW_DESCRIPTION_TAG,
};
use postgres_protocol::message::frontend::{
    password_message, query, sasl_initial_response, sasl_response, startup_message,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_postgres::config::ChannelBinding;
use waljet_fault::Fault;

use crate::connect::frames::{Frame, Frames, send, unwritten};
use crate::connect::keepalives::{self, ReadPattern};
use crate::connect::login::Login;
use crate::connect::options::{ConnectOptions, Endpoint};
use crate::connect::server_error::{ServerError, at_login, scram_hint};
use crate::connect::settings;
use crate::connect::settings::{OF_STREAM, PINNED};
use crate::error;
use crate::error::{AUTHENTICATION, AUTHENTICATION_METHOD};

/// The timeout for a query that the server can serve from memory.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Two messages that `postgres-protocol` has no names for.
const COPY_BOTH_RESPONSE_TAG: u8 = b'W';
const NEGOTIATE_PROTOCOL_VERSION_TAG: u8 = b'v';

/// The authentication requests that waljet supports: the number that an authentication message begins with.
mod request {
    pub(super) const OK: i32 = 0;
    pub(super) const CLEARTEXT_PASSWORD: i32 = 3;
    pub(super) const MD5_PASSWORD: i32 = 5;
    pub(super) const SASL: i32 = 10;
    pub(super) const SASL_CONTINUE: i32 = 11;
    pub(super) const SASL_FINAL: i32 = 12;
}

/// A replication connection that is not streaming yet.
#[derive(Debug)]
pub(crate) struct Wire<S> {
    pub(crate) stream: S,
    pub(crate) frames: Frames,
    /// The server's process.
    pub(crate) pid: i32,
    /// The session's name as the server reports it: cut to 63 bytes, and with other characters than ASCII replaced.
    pub(crate) application_name: String,
    /// Whether the response to earlier statements must be read first.
    has_pending_response: bool,
    /// Best-effort statements that are sent together with the next query. Their errors are ignored.
    optional_statements: Vec<String>,
}

/// What a login has to know about the connection.
#[derive(Debug, Default)]
pub(crate) struct Channel {
    /// The digest of the server's certificate, for channel binding.
    pub(crate) certificate_digest: Option<Vec<u8>>,
    /// Whether the password must not be sent in clear text.
    pub(crate) exposes_password: bool,
}

/// One row of text values.
pub(crate) type TextRow = Vec<Option<String>>;

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    /// Starts a session with `replication=database`. Returns after the first `ReadyForQuery`. `limit` is the timeout.
    pub(crate) async fn start(
        stream: S,
        options: &ConnectOptions,
        endpoint: &Endpoint,
        channel: Channel,
        limit: Duration,
    ) -> Result<Self, Fault> {
        let frames = Frames::before_login();
        let application_name = options.application_name().to_owned();
        let mut wire = Self {
            stream,
            frames,
            pid: 0,
            application_name,
            has_pending_response: false,
            optional_statements: Vec::new(),
        };
        let login = Login::at(endpoint, options)?;
        let context = format!("connect to {endpoint}");
        let started = timeout(limit, wire.start_up(options, &login, &context, channel)).await;
        started.map_err(|_| error::timed_out(&context, limit))?.map_err(at_login)?;
        Ok(wire)
    }

    async fn start_up(
        &mut self,
        options: &ConnectOptions,
        login: &Login,
        context: &str,
        channel: Channel,
    ) -> Result<(), Fault> {
        let mut parameters = vec![
            ("user", login.user.as_str()),
            ("database", options.dbname()),
            ("replication", "database"),
            ("application_name", options.application_name()),
            ("client_encoding", "UTF8"),
        ];
        parameters.extend(PINNED.iter().chain(OF_STREAM));
        if let Some(options) = options.session_options() {
            parameters.push(("options", options));
        }
        send(&mut self.stream, |to| startup_message(parameters, to)).await.map_err(unwritten)?;
        self.authenticate(login, context, options.channel_binding, channel).await?;
        self.frames.allow_large_messages();
        let (mut version, mut encoding) = (String::new(), String::new());
        loop {
            let message = self.read(context).await?;
            match message.tag {
                READY_FOR_QUERY_TAG => break,
                PARAMETER_STATUS_TAG => match parameter(&message.payload) {
                    Some((b"server_version", value)) => version = value,
                    Some((b"server_encoding", value)) => encoding = value,
                    Some((b"application_name", value)) => self.application_name = value,
                    _ => {}
                },
                BACKEND_KEY_DATA_TAG => self.pid = message.payload.first_chunk().copied().map_or(0, i32::from_be_bytes),
                NOTICE_RESPONSE_TAG | NEGOTIATE_PROTOCOL_VERSION_TAG => {}
                tag => return Err(unexpected(tag)),
            }
        }
        let settings_query = settings::of_server(&version, &encoding);
        if !settings_query.is_empty() {
            // The response is read together with the next one, which saves a round trip.
            send(&mut self.stream, |to| query(&settings_query, to)).await.map_err(unwritten)?;
            self.has_pending_response = true;
        }
        Ok(())
    }

    /// Asks for [`keepalives`], with the next query.
    pub(crate) fn ask_for_keepalives(&mut self, read_pattern: ReadPattern) {
        self.optional_statements.push(keepalives::request(self.pid, read_pattern));
    }

    /// Asks the server to cancel the next query if the connection ends.
    pub(crate) fn cancel_when_closed(&mut self) {
        self.optional_statements.push(keepalives::CANCEL_WITHOUT_CLIENT.to_owned());
    }

    /// Sends a query. The next message is the start of its response.
    async fn send_query(&mut self, context: &str, sql: &str) -> Result<(), Fault> {
        let optional_statements = std::mem::take(&mut self.optional_statements);
        let all =
            |to: &mut _| optional_statements.iter().map(String::as_str).chain([sql]).try_for_each(|sql| query(sql, to));
        send(&mut self.stream, all).await.map_err(unwritten)?;
        // Skip the responses to earlier requests: first the settings, whose errors count, then the optional statements.
        while self.has_pending_response {
            self.has_pending_response = self.read(context).await?.tag != READY_FOR_QUERY_TAG;
        }
        for _ in optional_statements {
            while self.read_any(context).await?.tag != READY_FOR_QUERY_TAG {}
        }
        Ok(())
    }

    /// Logs in with the method that the server names first, and then accepts only the next step of that method.
    /// Otherwise an impostor could skip SCRAM's proof that it knows the password, or switch to asking for it in clear.
    async fn authenticate(
        &mut self,
        login: &Login,
        context: &str,
        binding: ChannelBinding,
        channel: Channel,
    ) -> Result<(), Fault> {
        let password = || login.password.as_deref().ok_or_else(|| login.missing());
        let (method, data) = self.read_request(context).await?;
        match method {
            request::OK | request::CLEARTEXT_PASSWORD | request::MD5_PASSWORD if binding == ChannelBinding::Require => {
                return Err(error::unbound());
            }
            request::OK => return Ok(()),
            request::CLEARTEXT_PASSWORD if channel.exposes_password && login.password.is_some() => {
                return Err(error::exposed_password());
            }
            request::CLEARTEXT_PASSWORD => self.send_password(password()?).await?,
            request::MD5_PASSWORD => {
                let salt =
                    data.first_chunk::<4>().ok_or_else(|| error::protocol("it sent an MD5 salt that is too short"))?;
                let hash = md5_hash(login.user.as_bytes(), password()?, *salt);
                self.send_password(hash.as_bytes()).await?;
            }
            request::SASL => {
                let (mechanism, channel) = choose_mechanism(&data, binding, channel.certificate_digest)?;
                let mut scram = ScramSha256::new(password()?, channel);
                let first = |to: &mut _| sasl_initial_response(mechanism, scram.message(), to);
                send(&mut self.stream, first).await.map_err(unwritten)?;
                let challenge = self.read_step(context, request::SASL_CONTINUE, "the challenge of SCRAM").await?;
                scram.update(&challenge).map_err(scram_fault)?;
                send(&mut self.stream, |to| sasl_response(scram.message(), to)).await.map_err(unwritten)?;
                let server_signature =
                    self.read_step(context, request::SASL_FINAL, "its proof that it knows the password").await?;
                scram.finish(&server_signature).map_err(scram_fault)?;
            }
            request::SASL_CONTINUE | request::SASL_FINAL => return Err(unexpected(AUTHENTICATION_TAG)),
            method => return Err(method_fault(method)),
        }
        self.read_step(context, request::OK, "the end of the login").await.map(drop)
    }

    /// Returns the data of the next authentication request, which must be the expected one.
    async fn read_step(&mut self, context: &str, expected: i32, description: &str) -> Result<Bytes, Fault> {
        let (found, data) = self.read_request(context).await?;
        if found != expected {
            return Err(error::protocol(format_args!("expected {description}, found authentication request {found}"))
                .hint("another program may be impersonating the server; sslmode=verify-full rules that out"));
        }
        Ok(data)
    }

    /// Returns the number and the data of the next authentication request.
    async fn read_request(&mut self, context: &str) -> Result<(i32, Bytes), Fault> {
        let mut data = loop {
            let message = self.read(context).await?;
            match message.tag {
                AUTHENTICATION_TAG => break message.payload,
                NEGOTIATE_PROTOCOL_VERSION_TAG | NOTICE_RESPONSE_TAG => {}
                tag => return Err(unexpected(tag)),
            }
        };
        let number =
            data.try_get_i32().map_err(|_| error::protocol("it sent an authentication request that is too short"))?;
        Ok((number, data))
    }

    async fn send_password(&mut self, password: &[u8]) -> Result<(), Fault> {
        send(&mut self.stream, |to| password_message(password, to)).await.map_err(unwritten)
    }

    /// Runs a command and returns its rows.
    pub(crate) async fn query(&mut self, context: &str, sql: &str) -> Result<Vec<TextRow>, Fault> {
        self.query_within(context, sql, QUERY_TIMEOUT).await
    }

    /// Like [`query`](Self::query), with a different timeout.
    pub(crate) async fn query_within(
        &mut self,
        context: &str,
        sql: &str,
        limit: Duration,
    ) -> Result<Vec<TextRow>, Fault> {
        let run = async {
            self.send_query(context, sql).await?;
            let mut rows = Vec::new();
            loop {
                let message = self.read(context).await?;
                match message.tag {
                    DATA_ROW_TAG => rows
                        .push(data_row(&message.payload).ok_or_else(|| error::protocol("it sent an incomplete row"))?),
                    READY_FOR_QUERY_TAG => return Ok(rows),
                    ROW_DESCRIPTION_TAG | COMMAND_COMPLETE_TAG | PARAMETER_STATUS_TAG | NOTICE_RESPONSE_TAG => {}
                    tag => return Err(unexpected(tag)),
                }
            }
        };
        timeout(limit, run).await.map_err(|_| error::timed_out(context, limit))?
    }

    /// Runs `START_REPLICATION`. Returns when the server has started the stream.
    pub(crate) async fn copy_both(&mut self, context: &str, sql: &str) -> Result<(), Fault> {
        let run = async {
            self.send_query(context, sql).await?;
            loop {
                let message = self.read(context).await?;
                match message.tag {
                    COPY_BOTH_RESPONSE_TAG => return Ok(()),
                    PARAMETER_STATUS_TAG | NOTICE_RESPONSE_TAG => {}
                    tag => return Err(unexpected(tag)),
                }
            }
        };
        timeout(QUERY_TIMEOUT, run).await.map_err(|_| error::timed_out(context, QUERY_TIMEOUT))?
    }

    /// Waits for one message; an `ErrorResponse` becomes a fault.
    async fn read(&mut self, context: &str) -> Result<Frame, Fault> {
        let message = self.read_any(context).await?;
        if message.tag == ERROR_RESPONSE_TAG {
            return Err(ServerError::parse(&message.payload).into_fault(context));
        }
        Ok(message)
    }

    /// Waits for one message, which may be an `ErrorResponse`.
    async fn read_any(&mut self, context: &str) -> Result<Frame, Fault> {
        loop {
            if let Some(message) = self.frames.next()? {
                return Ok(message);
            }
            let read = self.frames.fill(&mut self.stream).await.map_err(|error| error::lost(context, error))?;
            if read == 0 {
                return Err(error::lost(context, std::io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }
}

/// Chooses SCRAM with or without channel binding from the mechanisms that the server has offered.
fn choose_mechanism(
    offered: &[u8],
    wanted: ChannelBinding,
    certificate_digest: Option<Vec<u8>>,
) -> Result<(&'static str, sasl::ChannelBinding), Fault> {
    let offers = |name: &str| offered.split(|byte| *byte == 0).any(|mechanism| mechanism == name.as_bytes());
    let certificate_digest = certificate_digest.filter(|_| wanted != ChannelBinding::Disable);
    match certificate_digest {
        Some(digest) if offers(sasl::SCRAM_SHA_256_PLUS) => {
            Ok((sasl::SCRAM_SHA_256_PLUS, sasl::ChannelBinding::tls_server_end_point(digest)))
        }
        _ if wanted == ChannelBinding::Require => Err(error::unbound()),
        // The server did not offer channel binding. Tell it that this client supports it: if an attacker removed the
        // offer, the server detects that and rejects the login.
        Some(_) if offers(sasl::SCRAM_SHA_256) => Ok((sasl::SCRAM_SHA_256, sasl::ChannelBinding::unrequested())),
        None if offers(sasl::SCRAM_SHA_256) => Ok((sasl::SCRAM_SHA_256, sasl::ChannelBinding::unsupported())),
        _ => {
            let names = String::from_utf8_lossy(offered).replace('\0', " ");
            Err(Fault::new(
                AUTHENTICATION_METHOD,
                format!("expected the server to offer SCRAM-SHA-256, found {}", names.trim()),
            ))
        }
    }
}

fn method_fault(method: i32) -> Fault {
    let name = match method {
        2 => "Kerberos V5",
        6 => "SCM credentials",
        7 | 8 => "GSSAPI",
        9 => "SSPI",
        _ => "an unknown authentication method",
    };
    Fault::new(AUTHENTICATION_METHOD, format!("the server requires {name}")).hint(error::METHODS)
}

/// Reads a `ParameterStatus`: a name and a value. Each ends with a zero byte.
fn parameter(payload: &[u8]) -> Option<(&[u8], String)> {
    let mut parts = payload.split(|byte| *byte == 0);
    Some((parts.next()?, String::from_utf8_lossy(parts.next()?).into_owned()))
}

/// Parses a `DataRow`, in which a negative length means NULL. Returns `None` if the message is incomplete.
fn data_row(payload: &[u8]) -> Option<TextRow> {
    let mut rest = payload;
    let count = rest.try_get_u16().ok()?;
    let mut row = Vec::with_capacity(usize::from(count));
    for _ in 0..count {
        let Ok(len) = usize::try_from(rest.try_get_i32().ok()?) else {
            row.push(None);
            continue;
        };
        let (value, tail) = rest.split_at_checked(len)?;
        row.push(Some(String::from_utf8_lossy(value).into_owned()));
        rest = tail;
    }
    Some(row)
}

fn scram_fault(error: std::io::Error) -> Fault {
    let hint = scram_hint(&error.to_string()).map(Into::into);
    Fault::new(AUTHENTICATION, "could not authenticate with SCRAM").cause(error).with_advice(hint)
}

fn unexpected(tag: u8) -> Fault {
    error::protocol(format_args!("it sent a message of type {:?}", char::from(tag)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "an unexpected answer fails the test")]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::OpenOptionsExt;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Runs the start-up against a test server that sends one of `responses` for each message.
    async fn start(url: &str, responses: &'static [&'static [u8]]) -> Result<(), Fault> {
        let (client, mut server) = tokio::io::duplex(1 << 16);
        tokio::spawn(async move {
            let mut buffer = vec![0; 4096];
            for response in responses {
                let _ = server.read(&mut buffer).await;
                let _ = server.write_all(response).await;
            }
            // The connection stays open, so a missing response causes a timeout, not a lost connection.
            std::future::pending::<()>().await;
        });
        let options = ConnectOptions::parse(url).unwrap();
        Wire::start(client, &options, &options.endpoints()[0], Channel::default(), Duration::from_secs(1))
            .await
            .map(|_| ())
    }

    const OK: &[u8] = b"R\0\0\0\x08\0\0\0\0S\0\0\0\x08a\0b\0K\0\0\0\x0c\0\0\0\x01\0\0\0\x02Z\0\0\0\x05I";
    const PASSWORD: &[u8] = b"R\0\0\0\x08\0\0\0\x03";
    const POOLER_ERROR: &[u8] = b"E\0\0\0\x3fSFATAL\0C08P01\0Munsupported startup parameter: replication\0\0";

    #[tokio::test(start_paused = true)]
    async fn a_session_starts_with_and_without_a_password() {
        assert!(start("host=h user=u", &[OK]).await.is_ok());
        assert!(start("host=h user=u password=p", &[PASSWORD, OK]).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn each_way_to_fail_has_its_code() {
        let why = async |url: &str, responses| start(url, responses).await.unwrap_err().code;
        // An empty password file, so that the user's own `~/.pgpass` is not read.
        let passfile = std::env::temp_dir().join(format!("waljet-no-passwords-{}", std::process::id()));
        File::options().create(true).append(true).mode(0o600).open(&passfile).unwrap();
        let without_password = why(&format!("host=h user=u passfile='{}'", passfile.display()), &[PASSWORD]).await;
        std::fs::remove_file(passfile).unwrap();
        assert_eq!(without_password, AUTHENTICATION);
        assert_eq!(why("host=h user=u password=p channel_binding=require", &[OK]).await, AUTHENTICATION);
        assert_eq!(why("host=h user=u", &[b"R\0\0\0\x08\0\0\0\x07"]).await, AUTHENTICATION_METHOD);
        let sasl: &[u8] = b"R\0\0\0\x0f\0\0\0\x0aFOO\0\0\0\0";
        assert_eq!(why("host=h user=u password=p", Box::leak(Box::new([sasl]))).await, AUTHENTICATION_METHOD);
        assert_eq!(why("host=h user=u", &[POOLER_ERROR]).await, error::POOLER);
        assert_eq!(why("host=h user=u", &[b"T\0\0\0\x04"]).await, error::PROTOCOL);
        assert_eq!(why("host=h user=u", &[b"R\0\0\0\x02"]).await, error::PROTOCOL);
        assert_eq!(why("host=h user=u", &[]).await, error::SILENT);
    }

    #[test]
    fn an_incomplete_row_is_refused() {
        let whole = b"\0\x02\0\0\0\x01a\xff\xff\xff\xff";
        assert_eq!(data_row(whole), Some(vec![Some("a".to_owned()), None]));
        for end in 0..whole.len() {
            assert_eq!(data_row(&whole[..end]), None, "{end}");
        }
    }
}
