//! From fresh or unusual servers to the first event, with `waljet init` and `waljet check`.

mod first_event;
mod servers;
