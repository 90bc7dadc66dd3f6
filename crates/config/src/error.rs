//! The error codes that this crate raises.

use waljet_fault::Code;

/// The configuration file does not exist or cannot be read.
pub const CONFIG_FILE: Code = Code::halt("config-file");
/// The configuration file is not valid TOML.
pub(crate) const CONFIG_SYNTAX: Code = Code::halt("config-syntax");
/// A key that does not exist.
pub(crate) const CONFIG_UNKNOWN_KEY: Code = Code::halt("config-unknown-key");
/// A value that the key does not allow.
pub const CONFIG_VALUE: Code = Code::halt("config-value");
/// A required key is not set.
pub const CONFIG_MISSING: Code = Code::halt("config-missing");
/// Two settings cannot be combined.
pub const CONFIG_CONFLICT: Code = Code::halt("config-conflict");
/// A file that holds a secret cannot be used.
pub(crate) const SECRET_FILE: Code = Code::halt("secret-file");

/// All codes of this crate, with what they mean and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        CONFIG_FILE,
        "The configuration file could not be read. Usually the path is wrong, or the user that runs waljet has no \
         permission to read it. Fix the permissions or specify another file with `--config`. You can also use no file, \
         and set everything with environment variables.",
    ),
    (
        CONFIG_SYNTAX,
        "The configuration file is not valid TOML. Usually a quote or a bracket is missing. Fix the line and column \
         that the message points to.",
    ),
    (
        CONFIG_UNKNOWN_KEY,
        "The configuration file contains an unknown key, or an unknown environment variable starts with `WALJET_`. \
         Usually the name is misspelled; unknown names are rejected so that a typo cannot be silently ignored. Correct \
         or remove the name. `waljet config reference` lists all keys.",
    ),
    (
        CONFIG_VALUE,
        "A configuration value is invalid. Usually it has the wrong type or format, or is out of range. The message \
         says what the key accepts, what was found, and where the value was set. Correct it there.",
    ),
    (
        CONFIG_MISSING,
        "A required key is not set. Either the key has no default, or another key that you set depends on it. Set it \
         in the configuration file, or with the environment variable that the hint names.",
    ),
    (
        CONFIG_CONFLICT,
        "Two settings conflict. Either both keys are set although only one may be, or one key requires a setting that \
         is missing or has another value. Remove, add or change the key that the message names.",
    ),
    (
        SECRET_FILE,
        "A secret could not be loaded from its file. Usually the file does not exist, is not readable, is empty, or is \
         not text. Check the path, the contents, and that the user that runs waljet has permission to read it.",
    ),
];
