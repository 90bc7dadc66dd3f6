//! What a test in `guarantees` shares with the other tests of its area.

#![allow(dead_code, reason = "each of the two test programs uses only a part")]

pub(crate) mod atomic;
pub(crate) mod bounds;
pub(crate) mod consumers;
pub(crate) mod dead_letters;
pub(crate) mod delivery;
pub(crate) mod first_time;
pub(crate) mod modes;
pub(crate) mod permissions;
pub(crate) mod replay;
pub(crate) mod shop;
pub(crate) mod streaming;
pub(crate) mod timers;
pub(crate) mod transactions;
pub(crate) mod world;
