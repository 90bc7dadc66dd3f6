//! Earlier names of public items, so that programs that use them still compile. New code uses the current names.

/// Re-exported by the crate root.
pub(crate) mod root {
    pub use crate::ColocatedComponents as Company;
    pub use crate::DelivererOptions as Options;
    pub use crate::DelivererState as State;
    pub use crate::DeliveryLimits as Limits;
    pub use crate::DeliveryTotals as Totals;
    pub use crate::EndedRequest as Ended;
    pub use crate::EventSource as Source;
    pub use crate::FailureReason as Reason;
    pub use crate::NetworkAccess as Access;
    pub use crate::PreparedSettings as Prepared;
    pub use crate::TargetStore as Targets;
}
