//! Loads the billing history (tenant names, organisations and invoices) before a sink exports any usage. All lanes of
//! `system/usage` are read, because one region's usage may belong to a tenant that is named only in another region's
//! lane.

use std::collections::BTreeMap;

use meridian_ledger::{BillingHistory, Ledger};
use meridian_types::{Offset, Origin};
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Message as _, v1};

use crate::error::SinkError;
use crate::ledger::frames_out_of_order_error;
use crate::source::{UsageStreamInfo, UsageStreamSource, read_usage_frames};

#[derive(Default)]
pub(crate) struct BillingFactReader {
    /// A ledger that receives only the billing facts, from all lanes merged into one. Merging the lanes is safe because
    /// facts carry their own sequence numbers.
    ledger: Ledger,
    next_offsets: BTreeMap<Origin, Offset>,
}

impl BillingFactReader {
    pub fn billing_history(&self) -> &BillingHistory {
        self.ledger.billing_history()
    }

    pub async fn catch_up(
        &mut self,
        source: &impl UsageStreamSource,
        extent: &UsageStreamInfo,
    ) -> Result<(), SinkError> {
        let merged_origin = Origin::default();
        for (&origin, &end) in &extent.lane_ends {
            let next_offset = self.next_offsets.entry(origin).or_default();
            while *next_offset < end {
                for (offset, value) in read_usage_frames(source, extent, origin, *next_offset, end).await? {
                    if let Ok(v1::UsageFrame { frame: Some(Frame::Facts(_)) }) =
                        v1::UsageFrame::decode(&*value)
                    {
                        self.ledger
                            .apply(merged_origin, self.ledger.next_offset(merged_origin), &value)
                            .map_err(frames_out_of_order_error)?;
                    }
                    *next_offset = offset.plus(1);
                }
            }
        }
        Ok(())
    }
}
