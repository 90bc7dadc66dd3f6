//! Connection options as environment variables of libpq, for another program.

use waljet_fault::Fault;

use crate::connect::login::Login;
use crate::connect::options::{ConnectOptions, SslMode, ssl_mode_name};

impl ConnectOptions {
    /// Returns the variables with which another program connects to the first server. They include the password.
    ///
    /// # Errors
    ///
    /// A file with the password cannot be read.
    pub fn environment(&self) -> Result<Vec<(&'static str, String)>, Fault> {
        let mut variables = vec![("PGDATABASE", self.dbname().to_owned())];
        // The default is omitted, because clients for Node treat "prefer" as "require".
        if self.ssl_mode != SslMode::Prefer {
            variables.push(("PGSSLMODE", ssl_mode_name(self.ssl_mode).to_owned()));
        }
        if let Some(path) = &self.ssl_root_cert {
            variables.push(("PGSSLROOTCERT", path.display().to_string()));
        }
        if let Some((certificate, key)) = &self.ssl_identity {
            variables.push(("PGSSLCERT", certificate.display().to_string()));
            variables.push(("PGSSLKEY", key.display().to_string()));
        }
        let Some(endpoint) = self.endpoints().first() else { return Ok(variables) };
        variables.extend([("PGHOST", endpoint.host()), ("PGPORT", endpoint.port().to_string())]);
        let login = Login::at(endpoint, self)?;
        variables.push(("PGUSER", login.user));
        // A variable for a URL must be UTF-8.
        if let Some(password) = login.password.and_then(|password| String::from_utf8(password).ok()) {
            variables.push(("PGPASSWORD", password));
        }
        Ok(variables)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    #[test]
    fn the_variables_lead_to_the_same_database() {
        let of = |text: &str| ConnectOptions::parse(text).unwrap().environment().unwrap();
        let found = of("postgres://billing:s%40cret@db.example:5433/shop?sslmode=require");
        for expected in [
            ("PGHOST", "db.example"),
            ("PGPORT", "5433"),
            ("PGUSER", "billing"),
            ("PGPASSWORD", "s@cret"),
            ("PGDATABASE", "shop"),
            ("PGSSLMODE", "require"),
        ] {
            assert!(found.contains(&(expected.0, expected.1.to_owned())), "{expected:?}");
        }
        let found = of("host=/run/postgresql user=billing");
        assert!(found.contains(&("PGHOST", "/run/postgresql".to_owned())));
        assert!(found.contains(&("PGDATABASE", "billing".to_owned())));
    }

    #[test]
    fn the_variables_include_the_client_certificate() {
        let options = ConnectOptions::parse("host=db user=billing sslcert=/tls/billing.crt sslkey=/tls/billing.key");
        let found = options.unwrap().environment().unwrap();
        assert!(found.contains(&("PGSSLCERT", "/tls/billing.crt".to_owned())), "{found:?}");
        assert!(found.contains(&("PGSSLKEY", "/tls/billing.key".to_owned())), "{found:?}");
    }

    #[test]
    fn the_words_of_sslmode_are_those_that_are_read() {
        for word_of_libpq in ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"] {
            assert_eq!(ssl_mode_name(word_of_libpq.parse().unwrap()), word_of_libpq);
        }
    }
}
