//! Routine work on an installation under load, for the test of routine work and for `./bench --routine`.
//!
//! A [`Site`] has a relay with the least privileges, a service that never stops writing to two tables, and a subscriber
//! that checks each event as it arrives. [`Site::take`] runs one [`Step`], and notes whatever has made it an incident.

mod ledger;
mod relay;
mod site;
mod steps;
mod tables;

pub use ledger::{Ledger, Series};
pub use site::{OpenTransaction, Site, Variant};
pub use steps::{Sizes, Step};
pub use tables::{Table, polling_setup_sql};
