//! Stores a sealed invoice or credit note for the ledger, either in memory or in the ledger's archive file.

use std::io;
use std::sync::Arc;

use meridian_wire::v1;

use crate::archive::LedgerArchive;
use crate::archived::Archived;
use crate::codec::{LedgerDecoder, Persist, persist_struct};

#[derive(Clone, Debug, PartialEq)]
enum InvoiceDocument {
    InMemory(Arc<v1::Invoice>),
    Archived(Archived<Arc<v1::Invoice>>),
}

/// A sealed invoice or credit note, which may have to be read from disk.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredInvoice {
    pub organisation_id: u64,
    document: InvoiceDocument,
}

impl StoredInvoice {
    pub(crate) fn new(invoice: v1::Invoice) -> Self {
        Self {
            organisation_id: invoice.organisation_id,
            document: InvoiceDocument::InMemory(Arc::new(invoice)),
        }
    }

    pub fn load(&self) -> Arc<v1::Invoice> {
        match &self.document {
            InvoiceDocument::InMemory(invoice) => invoice.clone(),
            InvoiceDocument::Archived(invoice) => invoice.load(),
        }
    }

    pub(crate) fn move_to_archive(&mut self, archive: &LedgerArchive) -> io::Result<()> {
        if let InvoiceDocument::InMemory(invoice) = &self.document {
            self.document = InvoiceDocument::Archived(Archived::store(archive, invoice)?);
        }
        Ok(())
    }
}

persist_struct!(StoredInvoice { organisation_id, document });

impl Persist for InvoiceDocument {
    fn persist(&self, out: &mut Vec<u8>) {
        matches!(self, Self::Archived(_)).persist(out);
        match self {
            Self::InMemory(invoice) => invoice.persist(out),
            Self::Archived(invoice) => invoice.persist(out),
        }
    }

    fn restore(input: &mut LedgerDecoder<'_>) -> Option<Self> {
        if bool::restore(input)? {
            Persist::restore(input).map(Self::Archived)
        } else {
            Persist::restore(input).map(Self::InMemory)
        }
    }

    fn heap_bytes(&self) -> usize {
        match self {
            Self::InMemory(invoice) => invoice.heap_bytes(),
            Self::Archived(_) => 0,
        }
    }
}
