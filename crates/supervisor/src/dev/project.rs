//! Finds the servers that `waljet dev` uses, from the variables that a developer's project already has.
//!
//! `DATABASE_URL` and `NATS_URL` are read from the environment, or from the dotenv files `.env` and `.env.local`. They
//! compete with waljet's own configuration, so this module applies the order of precedence, and tells the developer
//! where a value came from and which one was ignored.

use waljet_config::database_url::{DATABASE_URL, DatabaseUrl, exported};
use waljet_config::error::CONFIG_MISSING;
use waljet_config::{Effective, NATS_URL};
use waljet_fault::Fault;
use waljet_job::halt;

use super::env_file::{ENV_FILES, EnvFile};

/// The servers of a project.
#[derive(Default)]
pub(super) struct Project {
    /// `None` if the configuration names the database.
    pub(super) database_url: Option<String>,
    /// Which setting specifies the database, for messages.
    pub(super) database_origin: String,
    /// `None` if the configuration names the NATS server, or if nothing does.
    pub(super) nats_url: Option<String>,
    /// The port that `--nats-port` names.
    pub(super) nats_port: Option<u16>,
    /// Messages that tell the developer where these values came from.
    pub(super) remarks: Vec<String>,
}

impl Project {
    /// Reads the variables. `given` is waljet's own configuration, as the user has written it. Both that configuration
    /// and exported variables have priority over the dotenv files.
    pub(super) fn read(given: &Effective) -> Result<Self, Fault> {
        let mut project = Self { database_origin: given.database_origin(), ..Self::default() };
        let has_host = given.is_given("postgres.host");
        let has_database = has_host || given.is_given("postgres.url");
        let file = match EnvFile::read() {
            Ok(file) => file,
            // The database is known without the dotenv files, so a broken file is only a warning.
            Err(fault) if has_database || exported(DATABASE_URL).is_some() => {
                project.remarks.push(format!("warning: {}", fault.summary()));
                EnvFile::default()
            }
            Err(fault) => return Err(fault),
        };
        if let Some(name) = file.names().find(|name| name.starts_with("WALJET_") && exported(name).is_none()) {
            project.remarks.push(format!(
                "warning: {name} in {} is ignored, since only {DATABASE_URL} and {NATS_URL} are read there: \
                 export it, or use waljet.toml",
                file.file_of(name)
            ));
        }

        // In order of priority: a host or URL file in waljet's settings, its own variable, an exported `DATABASE_URL`,
        // `postgres.url`, and the dotenv files.
        project.database_url = match (exported("WALJET_POSTGRES__URL"), exported(DATABASE_URL)) {
            _ if has_host || exported("WALJET_POSTGRES__URL_FILE").is_some() => None,
            (Some(own), _) => Some(own),
            (None, Some(url)) => {
                // The exported variable wins over `postgres.url`: the configuration file may have been written for
                // production, and tests name their own database in this variable.
                let origin = std::mem::replace(&mut project.database_origin, format!("environment {DATABASE_URL}"));
                project.remarks.extend(has_database.then(|| {
                    format!(
                        "warning: postgres.url ({origin}) is ignored, since {DATABASE_URL} is exported; \
                         waljet serve and waljet run would use it"
                    )
                }));
                Some(project.translate(&url, given)?)
            }
            (None, None) if has_database => None,
            (None, None) => {
                project.read_variable(DATABASE_URL, &file)?.map(|url| project.translate(&url, given)).transpose()?
            }
        };
        // Nothing else names a database, so the URL has come from a dotenv file.
        if project.database_url.is_some() && !has_database && exported(DATABASE_URL).is_none() {
            project.database_origin = file.file_of(DATABASE_URL).to_owned();
        }
        // Unlike `is_given`, `is_set` also counts a host from the variable `PGHOST`.
        if project.database_url.is_none() && !has_database && !given.is_set("postgres.host") {
            let hint = format!("export {DATABASE_URL}=postgres://USER:PASSWORD@localhost/DATABASE");
            let what =
                format!("{DATABASE_URL} is not set, neither as a variable nor in the file {}", ENV_FILES.join(" or "));
            return Err(halt(CONFIG_MISSING, what).hint(hint));
        }
        if !given.is_given("nats.url") {
            project.nats_url = match exported(NATS_URL) {
                Some(url) => Some(url),
                None => project.read_variable(NATS_URL, &file)?,
            };
        }
        Ok(project)
    }

    fn read_variable(&mut self, name: &str, file: &EnvFile) -> Result<Option<String>, Fault> {
        let Some(value) = file.get(name) else { return Ok(None) };
        file.ensure_complete(name)?;
        self.remarks.push(format!("{name} is read from {}", file.file_of(name)));
        Ok(Some(value))
    }

    /// Converts a URL that was written for another client, and notes which of its options are dropped.
    fn translate(&mut self, url: &str, given: &Effective) -> Result<String, Fault> {
        let DatabaseUrl { text, ignored } = DatabaseUrl::of_project(url, given.is_given("postgres.user"))?;
        if !ignored.is_empty() {
            self.remarks
                .push(format!("ignoring the options of other clients in {DATABASE_URL}: {}", ignored.join(", ")));
        }
        Ok(text)
    }
}
