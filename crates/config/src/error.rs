//! The codes of the faults that this crate finds.

use waljet_fault::Code;

/// A configuration file that is not there or cannot be read.
pub const CONFIG_FILE: Code = Code::halt("config-file");
/// A configuration file that is not TOML.
pub const CONFIG_SYNTAX: Code = Code::halt("config-syntax");
/// A key that does not exist.
pub const CONFIG_UNKNOWN_KEY: Code = Code::halt("config-unknown-key");
/// A value that the key does not allow.
pub const CONFIG_VALUE: Code = Code::halt("config-value");
/// A key without which nothing can start.
pub const CONFIG_MISSING: Code = Code::halt("config-missing");
/// Two keys that exclude each other.
pub const CONFIG_CONFLICT: Code = Code::halt("config-conflict");
/// The file that a secret is read from.
pub const SECRET_FILE: Code = Code::halt("secret-file");

/// All codes of this crate, with what they mean and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        CONFIG_FILE,
        "The configuration file does not exist or cannot be read. Name another one with `--config`, or set everything \
         with environment variables and use no file.",
    ),
    (
        CONFIG_SYNTAX,
        "The configuration file is not valid TOML. The message names line and column. Often a quote or a bracket is \
         missing.",
    ),
    (
        CONFIG_UNKNOWN_KEY,
        "waljet does not know a key in the configuration file, or an environment variable that begins with `WALJET_`. \
         Correct the name or remove it; `waljet config reference` lists all keys. Unknown names are refused because a \
         misspelled key would otherwise have no effect, and nobody would notice.",
    ),
    (
        CONFIG_VALUE,
        "A value does not fit its key. The message says what the key accepts, what was found, and where it came from.",
    ),
    (
        CONFIG_MISSING,
        "A key that has no default is not set. Set it in the file, or with the environment variable that the hint \
         names.",
    ),
    (
        CONFIG_CONFLICT,
        "Two keys of the configuration cannot be set together, or a key needs a second key that is not set. Remove or \
         add the key that the message names.",
    ),
    (
        SECRET_FILE,
        "A file with a secret does not exist, cannot be read, is empty, or is not text. Check its path, and whether \
         the user that runs waljet may read it.",
    ),
];
