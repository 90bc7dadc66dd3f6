//! Converts between faults and check results.

use waljet_fault::{Check, Fault, Finding};

/// Returns a failed check if there is a fault, otherwise a good one.
pub(crate) fn result(name: &str, fault: Option<Fault>, good: impl Into<String>) -> Check {
    fault.map_or_else(|| Check::good(name, good), |fault| Check::fault(name, fault))
}

/// Returns the fault of a failed check.
pub(crate) fn fault_of(check: Check) -> Option<Fault> {
    if let Finding::Fault(fault) = check.finding { Some(fault) } else { None }
}
