//! Recognises a full disk in error messages, because RocksDB's bindings report no error number.

/// Why a write found no space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFullCause {
    NoSpace,
    QuotaExceeded,
}

impl DiskFullCause {
    /// Returns `None` for other errors, and for any failed sync in RocksDB, after which the file's contents are unknown.
    pub fn from_message(message: &str) -> Option<Self> {
        let message = message.to_lowercase();
        if message.contains("while fsync") || message.contains("while fdatasync") {
            None
        } else if message.contains("no space left on device") {
            Some(Self::NoSpace)
        } else {
            message.contains("quota exceeded").then_some(Self::QuotaExceeded)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognises_failed_writes_but_not_failed_syncs() {
        for (message, cause) in [
            ("While appending to file: 4.log: No space left on device", Some(DiskFullCause::NoSpace)),
            ("While appending to file: 4.log: Disk quota exceeded", Some(DiskFullCause::QuotaExceeded)),
            ("While appending to file: 4.log: Input/output error", None),
            ("While fdatasync: 4.log: No space left on device", None),
            ("While fsync: a directory: Disk quota exceeded", None),
        ] {
            assert_eq!(DiskFullCause::from_message(message), cause, "{message}");
        }
    }
}
