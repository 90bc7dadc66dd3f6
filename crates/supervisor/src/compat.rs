//! Earlier names of public items, so that programs that use them still compile. New code uses the current names.

pub(crate) mod process {
    pub use crate::process::RunningProcess as Process;
}

pub(crate) mod repair {
    pub use crate::repair::RepairCommand as Run;
}

pub(crate) mod run {
    pub use crate::run::RunCommand as Run;
}

pub(crate) mod serve {
    pub use crate::serve::ServeRequest as Request;
}
