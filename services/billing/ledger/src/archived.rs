//! A typed reference to a rarely read value that the ledger has moved from memory to its archive file.

use std::io;
use std::marker::PhantomData;

use crate::archive::{LedgerArchive, RecordLocation};
use crate::codec::{LedgerDecoder, Persist, persist_struct};

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Archived<T> {
    archive: LedgerArchive,
    location: RecordLocation,
    value_type: PhantomData<T>,
}

impl<T: Persist + Default> Archived<T> {
    pub fn store(archive: &LedgerArchive, value: &T) -> io::Result<Self> {
        let mut record = Vec::new();
        value.persist(&mut record);
        Ok(Self { archive: archive.clone(), location: archive.append(&record)?, value_type: PhantomData })
    }

    /// Reads the value. If that fails, marks the archive as damaged and returns the default, so that queries need no
    /// error path of their own. See [`Ledger::is_damaged`](crate::Ledger::is_damaged).
    pub fn load(&self) -> T {
        let record = self.archive.read(self.location);
        record.and_then(|record| LedgerDecoder::restore_all(&record, &self.archive)).unwrap_or_else(|| {
            self.archive.mark_damaged();
            T::default()
        })
    }
}

persist_struct!(RecordLocation { offset, length, checksum });

impl<T> Persist for Archived<T> {
    fn persist(&self, out: &mut Vec<u8>) {
        self.location.persist(out);
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        let location = RecordLocation::restore(input)?;
        Some(Self { archive: input.archive.clone(), location, value_type: PhantomData })
    }
}
