//! Today's program opens the data that formats 1 to 16 stored, and offers the interface of release 0.7.0 (format 15).
//!
//! The folders in `fixtures` hold both, as the example `record_format` recorded them. `Format` says which commit each
//! is from. Stored data is never changed to suit a newer program. A line of the interface is removed only if the user
//! documentation did not show it, or if the changelog announces the break.

mod answers;
mod configuration;
mod shop;
mod states;
mod stored;
mod supplement;
mod unusual_values;
mod upgrade;
