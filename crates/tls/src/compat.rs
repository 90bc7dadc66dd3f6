//! Earlier names of public items, so that programs that use them still compile. New code uses the current names.

/// Re-exported by the crate root.
pub(crate) mod root {
    pub use crate::PreparedTls as Prepared;
    pub use crate::SettingNames as Names;
    pub use crate::TlsSettings as Session;
}

#[doc(hidden)]
impl crate::TlsSettings<'_> {
    #[deprecated = "use `prepare_reloading`"]
    pub fn prepare_lasting(
        &self,
        hosts: &[&str],
        verified: std::sync::Arc<std::sync::atomic::AtomicBool>,
    ) -> Result<crate::PreparedTls, waljet_fault::Fault> {
        self.prepare_reloading(hosts, verified)
    }
}
