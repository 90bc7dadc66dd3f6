//! Services that read the stream: the SQL functions, the recipes of `examples/consumers`, and the command that tests
//! both.

mod command;
mod first_time;
mod lost_store;
mod provider;
mod recipes;
mod service;
mod workers;

use crate::common::consumers::consumer_database;
