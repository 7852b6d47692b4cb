//! Checks invariant 7: the HLC increases within a shard, including across leader changes.

use std::collections::BTreeMap;

use meridian_storage::Frame;
use meridian_types::{Hlc, ShardId};

/// Tracks the HLC of each shard's last committed frame.
#[derive(Debug, Default)]
pub struct MonotonicHlcChecker {
    last_hlcs: BTreeMap<ShardId, Hlc>,
}

impl MonotonicHlcChecker {
    /// Checks that an appended frame has a later HLC than `previous`.
    pub fn check_append(previous: Option<&Frame>, frame: &Frame) -> Result<(), String> {
        let (header, last_hlc) = (&frame.header, previous.map_or(Hlc::ZERO, |frame| frame.header.hlc));
        if header.hlc > last_hlc {
            return Ok(());
        }
        Err(format!(
            "frame {} of shard {} has hlc {} after {last_hlc}",
            header.seq,
            header.shard_id(),
            header.hlc
        ))
    }

    /// Checks that a committed frame has a later HLC than its predecessor, and records that HLC.
    pub fn check_commit(&mut self, frame: &Frame) -> Result<(), String> {
        let header = &frame.header;
        let last_hlc = self.last_hlcs.entry(header.shard_id()).or_default();
        if header.hlc <= *last_hlc {
            return Err(format!(
                "frame {} of shard {} is committed with hlc {} after {last_hlc}",
                header.seq,
                header.shard_id(),
                header.hlc
            ));
        }
        *last_hlc = header.hlc;
        Ok(())
    }
}
