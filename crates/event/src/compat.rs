//! Earlier names of public items, so that programs that use them still compile. New code uses the current names.

pub(crate) mod pasted {
    pub use crate::pasted::interpretations as readings;
}
