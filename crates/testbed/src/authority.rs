//! A certificate authority for tests, made with the `openssl` program.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::folder::Folder;

/// The configuration for `openssl ca`.
const CONFIG: &str = "
[ca]
default_ca = own
[own]
database = index
serial = serial
new_certs_dir = .
certificate = ca.crt
private_key = ca.key
default_md = sha256
default_crl_days = 3650
policy = any
unique_subject = no
[any]
commonName = supplied
[req]
distinguished_name = any
x509_extensions = authority
[authority]
basicConstraints = critical, CA:TRUE
";

/// An elliptic-curve key, which is created quickly.
const KEY: [&str; 5] = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"];

/// When a certificate is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Validity {
    /// For many years, including now.
    InForce,
    /// Only for one month in 2020.
    Expired,
}

/// A folder with an authority (`ca.crt`) and its certificates. Dropping it removes the folder.
#[derive(Debug)]
pub struct Authority {
    folder: Folder,
}

impl Authority {
    /// Creates an authority.
    pub fn create() -> Result<Authority> {
        let authority = Authority { folder: Folder::create("authority")? };
        for (name, content) in [("ca.cnf", CONFIG), ("index", ""), ("serial", "01")] {
            fs::write(authority.path(name), content).with_context(|| format!("write {name}"))?;
        }
        let subject = ["-subj", "/CN=authority", "-days", "3650", "-keyout", "ca.key", "-out", "ca.crt"];
        authority.openssl(&[&["req", "-x509", "-config", "ca.cnf"], &KEY[..], &subject[..]].concat())?;
        authority.revoke(&[])?;
        Ok(authority)
    }

    /// Issues `NAME.crt` with `NAME.key` for a common name and for hosts such as `DNS:db.test` and `IP:127.0.0.1`.
    pub fn issue(&self, name: &str, common_name: &str, hosts: &[&str], validity: Validity) -> Result<()> {
        let (key, request, certificate) = (format!("{name}.key"), format!("{name}.csr"), format!("{name}.crt"));
        let subject = format!("/CN={common_name}");
        let request_of = ["-subj", &subject, "-keyout", &key, "-out", &request];
        self.openssl(&[&["req", "-new", "-config", "ca.cnf"], &KEY[..], &request_of[..]].concat())?;
        let hosts = if hosts.is_empty() { String::new() } else { format!("subjectAltName = {}\n", hosts.join(",")) };
        fs::write(self.path("extensions"), format!("basicConstraints = CA:FALSE\n{hosts}"))?;
        let (from, to) = match validity {
            Validity::InForce => ("20200101000000Z", "20490101000000Z"),
            Validity::Expired => ("20200101000000Z", "20200201000000Z"),
        };
        let sign = ["ca", "-batch", "-notext", "-config", "ca.cnf", "-extfile", "extensions", "-startdate", from];
        self.openssl(&[&sign[..], &["-enddate", to, "-in", &request, "-out", &certificate]].concat())
    }

    /// Revokes certificates by the names under which they were issued, and writes the list of all revoked ones:
    /// `ca.crl`.
    pub fn revoke(&self, names: &[&str]) -> Result<()> {
        for name in names {
            self.openssl(&["ca", "-config", "ca.cnf", "-revoke", &format!("{name}.crt")])?;
        }
        self.openssl(&["ca", "-config", "ca.cnf", "-gencrl", "-out", "ca.crl"])
    }

    /// Returns the path of a file.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Reads files, to give them to a server under the same names.
    pub fn files(&self, names: &[&str]) -> Result<Vec<(String, Vec<u8>)>> {
        let read =
            |name: &&str| Ok(((*name).to_owned(), fs::read(self.path(name)).with_context(|| format!("read {name}"))?));
        names.iter().map(read).collect()
    }

    fn openssl(&self, args: &[&str]) -> Result<()> {
        run(self.folder.path(), args)
    }
}

fn run(dir: &Path, args: &[&str]) -> Result<()> {
    let output = Command::new("openssl").args(args).current_dir(dir).output();
    let output = output.context("run openssl, by which the tests make their certificates")?;
    ensure!(output.status.success(), "openssl {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr));
    Ok(())
}
