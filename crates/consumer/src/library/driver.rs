//! The database drivers, each with its `run` and `call`: the type of the transaction is the driver's own.

#[cfg(feature = "sqlx")]
mod sqlx;
#[cfg(feature = "tokio-postgres")]
pub(crate) mod tokio_postgres;
