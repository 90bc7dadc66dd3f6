//! The reasons why a *target* (a webhook endpoint) does not get an event.

/// Why an event does not match a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mismatch {
    /// The event belongs to another tenant.
    Tenant,
    /// None of the target's patterns matches the event's type.
    Type,
    /// The event's type is not public.
    Private,
    /// The target accepts only other schema versions.
    Version,
    /// The target was created after the event.
    Age,
}
