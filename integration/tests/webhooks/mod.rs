//! `waljet deliver` between real servers and a receiver that misbehaves. `README.md` explains the numbers in the names.

mod answers;
mod changes;
mod clean_up;
mod commands;
mod connections;
mod crashes;
mod customers;
mod examples;
mod exposure;
mod failures;
mod files;
mod limits;
mod many;
mod monitoring;
mod odd_input;
mod outdated;
mod patterns;
mod polling;
mod recovery;
mod requests;
mod routes;
mod settings_page;
mod shown;
mod streams;
mod targets;

pub(crate) use clean_up::metrics_with_a_hold;
pub(crate) use monitoring::with_problems;
pub(crate) use world::is_signed;

use crate::common::world;
