//! Locates the migrations.
//!
//! `migrations` is a symbolic link to the repository's directory, so that `cargo package` copies the files into the
//! crate. Git for Windows checks out a link as a text file, so such a clone has to use the link's target.

use std::path::Path;

fn main() {
    // Both paths are relative to `src`.
    let directory = if Path::new("migrations").is_dir() { "../migrations" } else { "../../../migrations" };
    println!("cargo::rustc-env=MIGRATIONS_DIRECTORY={directory}");
    println!("cargo::rerun-if-changed=build.rs");
}
