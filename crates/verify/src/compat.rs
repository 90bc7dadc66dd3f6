//! Earlier names of public items, so that programs that use them still compile. New code uses the current names.

pub(crate) mod report {
    pub use crate::report::EventDifference as Finding;
    pub use crate::report::VerifyReport as Report;
}

pub(crate) mod run {
    pub use crate::run::VerifyOptions as Options;
}
