//! Creates files for data that does not fit in memory.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Returns the directories in which to try to create a file. `/var/tmp` comes first, because many systems keep `/tmp`
/// in memory. In a read-only container, only `/dev/shm` may be writable.
#[must_use]
pub fn directories() -> Vec<PathBuf> {
    match std::env::var_os("TMPDIR").filter(|directory| !directory.is_empty()) {
        Some(directory) => vec![directory.into()],
        None => ["/var/tmp", "/tmp", "/dev/shm"].map(PathBuf::from).into(),
    }
}

/// Creates a file in the first writable directory, and removes its name, so that it disappears however the process
/// ends.
///
/// # Errors
///
/// No directory is writable.
pub fn create(directories: &[PathBuf]) -> io::Result<(File, &Path)> {
    let mut last_error = io::ErrorKind::NotFound.into();
    for directory in directories {
        let path = directory.join(format!("waljet-{:016x}", RandomState::new().hash_one(())));
        match File::options().read(true).write(true).create_new(true).mode(0o600).open(&path) {
            Ok(file) => return std::fs::remove_file(path).map(|()| (file, directory.as_path())),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_is_not_writable_is_skipped() {
        // Not even root can create a file in these two.
        let directories = ["/proc".into(), "/dev/null".into(), std::env::temp_dir()];
        assert_eq!(create(&directories).unwrap().1, directories[2]);
        assert!(create(&directories[..2]).is_err());
    }
}
