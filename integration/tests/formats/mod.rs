//! What commits 7dbd240 (format 1), 1b60e6f (format 2), 0621d164 (format 8), a11812f7 (format 12) and releases 0.5.0
//! to 0.7.0 (formats 13 to 15) offered and stored works with the program of today.
//!
//! The folders in `fixtures` hold it, as the example `record_format` recorded it with programs of those
//! commits. A line there is never changed to suit a newer program. `fixtures/format4` and `fixtures/format6` have what
//! commits 0e46b62 and 5d47763a stored for a service with workers. The folders from `fixtures/format9` on have the
//! stored data of that service, and of a relay if that has changed.

mod answers;
mod configuration;
mod shop;
mod states;
mod stored;
mod supplement;
mod unusual_values;
mod upgrade;
