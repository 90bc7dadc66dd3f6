//! The bearer tokens that authorize actions on the admin endpoint.

use std::path::PathBuf;

use waljet_fault::Fault;
use waljet_job::halt;
use waljet_postgres::read_text;

use crate::error::SECRET_FILE;
use crate::secret::Secret;

/// The minimum length of a token: longer than the passwords that people invent.
const MIN_LENGTH: usize = 16;

/// The hint for a token that cannot be used.
pub(crate) const CREATE: &str = "create a token with: openssl rand -hex 16";

/// The source of a token.
#[derive(Clone, Debug)]
pub enum Token {
    /// In the configuration.
    Fixed(Secret),
    /// In a file, which may be replaced while the process runs.
    InFile(PathBuf),
}

impl Token {
    /// Returns the token that is valid now.
    ///
    /// # Errors
    ///
    /// The file cannot be read, or has no usable token. No token is valid then, since the previous one may be revoked.
    pub fn current(&self) -> Result<Secret, Fault> {
        let path = match self {
            Self::Fixed(token) => return Ok(token.clone()),
            Self::InFile(path) => path,
        };
        let text = read_text(path).map_err(|error| {
            let fault = halt(SECRET_FILE, format!("could not read the token in {path:?}")).cause(error);
            fault.hint("check the path, and that the user of this process may read the file")
        })?;
        let token = text.trim_end_matches(['\r', '\n']);
        check(token)
            .map_err(|expected| halt(SECRET_FILE, format!("the token in {path:?}: {expected}")).hint(CREATE))?;
        Ok(Secret::new(token))
    }
}

/// Validates a token. The error describes what is expected.
pub(crate) fn check(token: &str) -> Result<(), String> {
    if token.len() >= MIN_LENGTH && token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(());
    }
    Err(format!("expected at least {MIN_LENGTH} visible ASCII characters, without spaces"))
}
