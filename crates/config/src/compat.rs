//! Earlier names of public items, so that programs that use them still compile. New code uses the current names.

/// Re-exported by the crate root.
pub(crate) mod root {
    pub use crate::LegacyServerRules as Kept;
    pub use crate::LogConfig as Log;
    pub use crate::ProcessCommand as Command;
    pub use crate::ServerSelection as Servers;
}
