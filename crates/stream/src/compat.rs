//! Earlier names of public items, so that programs that use them still compile. New code uses the current names.

/// Re-exported by the crate root.
pub(crate) mod root {
    pub use crate::DeliveryMetadata as Receipt;
    pub use crate::response as answer;
    pub use crate::stored_subjects as places;
}

pub(crate) mod gap {
    pub use crate::gap::GapDetector as Reading;
}

pub(crate) mod response {
    pub use crate::response::ErrorDetails as Reason;
    pub use crate::response::ResponseError as AnswerError;
}
