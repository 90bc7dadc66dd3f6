//! The client's credentials, from the configuration or from a server address.

use async_nats::{Auth as ConnectAuth, ServerAddr};
use nkeys::KeyPair;
use percent_encoding::percent_decode_str;
use waljet_fault::{Action, Fault};

use crate::error;
use crate::options::{Auth, NatsOptions};

/// The credentials that the server requests.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Credentials {
    /// None.
    None,
    Token(String),
    UserPassword(String, String),
    /// The seed of an nkey, which signs the server's nonce.
    NKey(String),
    /// A user JWT, and the seed of its key.
    Jwt {
        jwt: String,
        seed: String,
    },
}

impl Credentials {
    /// Reads the credentials from the options. Files are read again on every call.
    ///
    /// # Errors
    ///
    /// A file cannot be read, or has the wrong content.
    pub(crate) fn read(options: &NatsOptions, servers: &[ServerAddr]) -> Result<Self, Fault> {
        Ok(match &options.auth {
            // Without configured credentials, use the first address that has some: `user:password@` or `token@`.
            Auth::None => match servers.iter().find_map(|server| Some((server.username()?, server.password()))) {
                Some((user, Some(password))) => Self::UserPassword(decoded(user), decoded(password)),
                Some((token, None)) => Self::Token(decoded(token)),
                None => Self::None,
            },
            Auth::Token(token) => Self::Token(token.read()?),
            Auth::UserPassword { user, password } => Self::UserPassword(user.clone(), password.read()?),
            Auth::NKey(seed) => Self::NKey(seed.read()?),
            Auth::Jwt { jwt, seed } => Self::Jwt { jwt: jwt.read()?, seed: seed.read()? },
            Auth::Credentials(path) => {
                let fault = || {
                    let what = format!("could not read the credentials file {:?}", path.display().to_string());
                    Fault::acting(error::OPTIONS, Action::Retry, what)
                        .hint("use a file that `nsc generate creds` has written and that this process can read")
                };
                let text = waljet_tls::read_text(path).map_err(|error| fault().cause(error))?;
                parse_creds_file(&text).ok_or_else(fault)?
            }
        })
    }

    /// Converts the credentials into the login fields of `CONNECT`. An nkey or JWT login signs the server's `nonce`.
    ///
    /// # Errors
    ///
    /// The seed is invalid.
    pub(crate) fn into_auth(self, nonce: &[u8]) -> Result<ConnectAuth, Fault> {
        // Returns the public key and the signature of the nonce.
        let sign_nonce = |seed: &str| {
            let key = KeyPair::from_seed(seed.trim()).and_then(|key| Ok((key.public_key(), key.sign(nonce)?)));
            key.map_err(|error| {
                let fault = Fault::acting(error::OPTIONS, Action::Retry, "the seed of the nkey is invalid");
                fault
                    .hint("use a user seed, which starts with SU, as in the output of `nsc generate creds`")
                    .cause(error)
            })
        };
        let mut auth = ConnectAuth::new();
        match self {
            Self::None => {}
            Self::Token(token) => auth.token = Some(token),
            Self::UserPassword(user, password) => (auth.username, auth.password) = (Some(user), Some(password)),
            Self::NKey(seed) => {
                let (key, signature) = sign_nonce(&seed)?;
                (auth.nkey, auth.signature) = (Some(key), Some(signature));
            }
            Self::Jwt { jwt, seed } => {
                (auth.jwt, auth.signature) = (Some(jwt.trim().to_owned()), Some(sign_nonce(&seed)?.1));
            }
        }
        Ok(auth)
    }
}

/// Parses a `.creds` file, which has the JWT and the seed between marker lines.
fn parse_creds_file(text: &str) -> Option<Credentials> {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let mut line_after = |mark: &str| {
        lines.by_ref().find(|line| line.starts_with("---") && line.contains("BEGIN") && line.contains(mark))?;
        lines.next().map(str::to_owned)
    };
    Some(Credentials::Jwt { jwt: line_after("JWT")?, seed: line_after("SEED")? })
}

/// Decodes the percent encoding in a server address.
fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8().unwrap_or(text.into()).into_owned()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may stop at the first surprise")]
mod tests {
    use super::*;

    #[test]
    fn user_and_password_of_an_address_are_decoded() {
        assert_eq!(decoded("p%40ss%2Fword"), "p@ss/word");
        assert_eq!(decoded("100%"), "100%");
        assert_eq!(decoded("%zz"), "%zz");
    }

    #[test]
    fn jwt_and_seed_are_read_from_a_credentials_file() {
        let text = "-----BEGIN NATS USER JWT-----\r\neyJ0\r\n------END NATS USER JWT------\r\n\r\n\
                    ************************* IMPORTANT *************************\r\nSecret.\r\n\r\n\
                    -----BEGIN USER NKEY SEED-----\nSUAA\n------END USER NKEY SEED------\n";
        let expected = Credentials::Jwt { jwt: "eyJ0".into(), seed: "SUAA".into() };
        assert!(parse_creds_file(text) == Some(expected));
        assert!(parse_creds_file("eyJ0\nSUAA").is_none() && parse_creds_file("").is_none());
    }

    #[test]
    fn each_secret_in_a_file_is_read_again_for_each_login() {
        let path = std::env::temp_dir().join(format!("waljet-secret-{}", std::process::id()));
        let secret = || crate::options::Secret::in_file(&path);
        let options = [
            Auth::Token(secret()),
            Auth::UserPassword { user: "u".to_owned(), password: secret() },
            Auth::NKey(secret()),
            Auth::Jwt { jwt: secret(), seed: secret() },
        ]
        .map(|auth| NatsOptions { auth, ..NatsOptions::default() });
        for text in ["first", "second"] {
            std::fs::write(&path, format!("{text}\n")).unwrap();
            let text = || text.to_owned();
            let expected = [
                Credentials::Token(text()),
                Credentials::UserPassword("u".to_owned(), text()),
                Credentials::NKey(text()),
                Credentials::Jwt { jwt: text(), seed: text() },
            ];
            assert!(options.each_ref().map(|options| Credentials::read(options, &[]).unwrap()) == expected);
        }
        std::fs::remove_file(path).unwrap();
    }
}
