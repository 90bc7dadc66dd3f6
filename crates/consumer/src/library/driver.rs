//! The database drivers. Each implements `run`, `run_batches` and `call`, so that a handler gets that driver's own
//! transaction type.

#[cfg(feature = "sqlx")]
mod sqlx;
#[cfg(feature = "tokio-postgres")]
pub(crate) mod tokio_postgres;
