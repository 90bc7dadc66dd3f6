//! Earlier names of public items, so that programs that use them still compile. New code uses the current names.

/// Re-exported by the crate root.
pub(crate) mod root {
    pub use crate::ColumnValue as Value;
    pub use crate::MessageKind as Kind;
    pub use crate::PgOutputMessage as Message;
    pub use crate::ReplicationOrigin as Origin;
}

pub(crate) mod message {
    pub use crate::message::PgOutputMessage as Message;
    pub use crate::message::ReplicationOrigin as Origin;
}

pub(crate) mod tuple {
    pub use crate::tuple::ColumnValue as Value;
}
