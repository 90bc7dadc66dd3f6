//! Locates the nats-server binary, and builds the command that installs it on this system.

use std::env::consts::{ARCH, OS};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::{env, fs};

pub(super) const PROGRAM: &str = "nats-server";
/// The release that the tests run with.
const VERSION: &str = "2.15.4";
/// Where the packages, the archive and the image put nats-server, relative to the directory of the waljet binary.
const PACKAGED: [&str; 2] = ["../libexec/waljet", "."];

/// Returns the binary to start. The bundled one comes first, since the system's can be years older.
pub(super) fn find() -> Option<PathBuf> {
    // npm and pipx start waljet through a symlink.
    let own_binary = env::current_exe().and_then(fs::canonicalize).ok();
    let packaged = own_binary.iter().flat_map(|program| PACKAGED.map(|directory| program.with_file_name(directory)));
    let path: Vec<PathBuf> = env::var_os("PATH").iter().flat_map(env::split_paths).collect();
    // Debian installs it in /usr/sbin, which only root has on PATH.
    let sbin_directories =
        path.iter().filter(|directory| directory.ends_with("bin")).map(|directory| directory.with_file_name("sbin"));
    let is_program =
        |file: &PathBuf| file.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0);
    packaged
        .chain(path.iter().cloned())
        .chain(sbin_directories)
        .map(|directory| directory.join(PROGRAM))
        .find(is_program)
}

/// Returns the shell command after which [`find`] succeeds.
pub(super) fn install_command() -> String {
    let os_release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    System { os: OS, arch: ARCH, os_release: &os_release, is_root: rustix::process::geteuid().is_root() }.command()
}

/// The properties of the system that determine the install command.
struct System<'a> {
    os: &'a str,
    arch: &'a str,
    os_release: &'a str,
    is_root: bool,
}

impl System<'_> {
    fn command(&self) -> String {
        // In a container, root usually has neither sudo nor the lists of packages.
        let sudo = if self.is_root { "" } else { "sudo " };
        let major = self.field("VERSION_ID").and_then(|version| version.split('.').next()?.parse::<u32>().ok());
        match (self.os, self.field("ID"), major) {
            ("macos", ..) => format!("brew install {PROGRAM}"),
            (_, Some("debian"), Some(12..)) | (_, Some("ubuntu"), Some(24..)) => {
                format!("{sudo}apt-get update && {sudo}apt-get install --yes {PROGRAM}")
            }
            (_, Some("alpine"), _) => format!("{sudo}apk add {PROGRAM}"),
            (os, ..) => {
                let name = format!("{PROGRAM}-v{VERSION}-{os}-{}", self.arch_in_go());
                format!(
                    "curl -fsSL https://github.com/nats-io/nats-server/releases/download/v{VERSION}/{name}.tar.gz \
                     | {sudo}tar -xzof - -C /usr/local/bin --strip-components=1 {name}/{PROGRAM}"
                )
            }
        }
    }

    fn field(&self, name: &str) -> Option<&str> {
        let value = self.os_release.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))?;
        Some(value.trim_matches(['"', '\'']))
    }

    fn arch_in_go(&self) -> &str {
        match self.arch {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            "x86" => "386",
            "arm" => "arm7",
            "powerpc64" => "ppc64le",
            same => same,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn linux(os_release: &str) -> System<'_> {
        System { os: "linux", arch: "aarch64", os_release, is_root: false }
    }

    #[test]
    fn a_system_with_a_package_installs_that() {
        let ubuntu = linux("ID_LIKE=debian\nID=ubuntu\nVERSION_ID=\"24.04\"");
        assert_eq!(ubuntu.command(), "sudo apt-get update && sudo apt-get install --yes nats-server");
        assert_eq!(linux("VERSION_ID=\"12\"\nID=debian").command(), ubuntu.command());
        assert_eq!(System { is_root: true, ..linux("ID=alpine") }.command(), "apk add nats-server");
        assert_eq!(System { os: "macos", ..linux("") }.command(), "brew install nats-server");
    }

    #[test]
    fn any_other_system_downloads_the_bundled_release() {
        for os_release in ["", "ID=\"rhel\"", "ID=ubuntu\nVERSION_ID=\"22.04\"", "ID=debian\nVERSION_ID=\"11\""] {
            let command = linux(os_release).command();
            assert!(command.contains(&format!("/nats-server-v{VERSION}-linux-arm64.tar.gz | sudo tar ")), "{command}");
        }
        assert!(include_str!("../../../../deploy/nats-server").contains(&format!("\nversion=v{VERSION}\n")));
    }
}
