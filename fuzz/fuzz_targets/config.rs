//! The fuzz target `config`: any text gives either a configuration or errors.

#![no_main]

use std::cell::LazyCell;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use libfuzzer_sys::fuzz_target;
use waljet_config::{Inputs, load};

thread_local! {
    /// The file, which is written again for each input.
    static FILE: LazyCell<(PathBuf, File)> = LazyCell::new(|| {
        let path = std::env::temp_dir().join(format!("waljet-fuzz-{}.toml", std::process::id()));
        let file = File::create(&path).expect("a file");
        (path, file)
    });
}

fuzz_target!(|input: &[u8]| {
    // Do not open secret files: the fuzzer would find files that never end.
    if input.windows(5).any(|part| part == b"_file") {
        return;
    }
    FILE.with(|written| {
        let (path, file) = &**written;
        file.set_len(0).and_then(|()| file.write_all_at(input, 0)).expect("the file can be written");
        if let Err(faults) = load(&Inputs { file: Some(path.clone()), ..Inputs::default() }) {
            assert!(!faults.is_empty());
        }
    });
});
