//! Reads the facts of all lanes ahead of the usage, because one region's usage may belong to a tenant that only another
//! region's lane names.

use std::collections::BTreeMap;

use meridian_ledger::{Books, Facts};
use meridian_types::{Offset, Origin};
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Message as _, v1};

use crate::error::SinkError;
use crate::fold::out_of_order;
use crate::source::{Held, Source, part};

#[derive(Default)]
pub(crate) struct Names {
    /// Receives only fact frames, as if they came from one lane. Facts are ordered by their own numbers.
    books: Books,
    next: BTreeMap<Origin, Offset>,
}

impl Names {
    pub fn facts(&self) -> &Facts {
        self.books.facts()
    }

    pub async fn catch_up(&mut self, source: &impl Source, held: &Held) -> Result<(), SinkError> {
        let one = Origin::default();
        for (&origin, &end) in &held.ends {
            let next = self.next.entry(origin).or_default();
            while *next < end {
                for (offset, value) in part(source, held, origin, *next, end).await? {
                    if let Ok(v1::UsageFrame { frame: Some(Frame::Facts(_)) }) =
                        v1::UsageFrame::decode(&*value)
                    {
                        self.books.apply(one, self.books.next(one), &value).map_err(out_of_order)?;
                    }
                    *next = offset.plus(1);
                }
            }
        }
        Ok(())
    }
}
