//! The data that the relay can store in JetStream key-value buckets instead of PostgreSQL: its checkpoint (how far it
//! has published) and its dead letters (events that it cannot publish).

mod bucket;
pub(crate) mod checkpoint;
pub(crate) mod dead_letter;
