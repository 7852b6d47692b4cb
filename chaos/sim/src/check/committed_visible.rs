//! Checks invariant 4: mirrors and consumers see only frames that are committed in their origin.

use meridian_storage::Frame;
use meridian_types::NodeId;

use super::reference::ReferenceLog;

/// Checks that the frames which `node` sends to a mirror or consumer are committed.
pub fn check_sent_frames_committed(
    reference_log: &ReferenceLog,
    node: NodeId,
    recipient: &str,
    frames: &[Frame],
) -> Result<(), String> {
    for frame in frames {
        // Deleted frames are sent as one checkpoint frame, which carries the chain hash of the last deleted frame.
        let (shard, seq) = (frame.header.shard_id(), frame.header.last_seq());
        match reference_log.chain_hash(shard, seq) {
            Some(chain_hash) if chain_hash == frame.header.chain_hash => {}
            Some(_) => {
                return Err(format!(
                    "node {node} shows {recipient} another frame {seq} of shard {shard} than is committed"
                ));
            }
            None => {
                return Err(format!(
                    "node {node} shows {recipient} frame {seq} of shard {shard}, which is committed up to {}",
                    reference_log.last_seq(shard)
                ));
            }
        }
    }
    Ok(())
}
