//! Counts the server's recovery paths, by the messages that they log.

use std::path::Path;
use std::{fs, io};

use crate::node::Node;
use crate::plan::Plan;

/// A name for the report, and a part of the message.
const RECOVERIES: [(&str, &str); 17] = [
    ("Raft leader elected", "Raft leader elected"),
    ("shard leader elected", "shard leader elected"),
    ("shards handed over", "shard handover finished"),
    ("mirror reconnected", "lost the mirroring connection"),
    ("relay ended", "mirroring from it directly"),
    ("damage quarantined", "found damage in the volume"),
    ("damage found by a scrub", "the scrub found a damaged volume file"),
    ("replica no longer in doubt", "is no longer in doubt"),
    ("disk rollback detected", "disk was rolled back"),
    ("disk reserve released", "released part of its reserved space"),
    ("write waited for disk space", "is waiting for disk space"),
    ("home moved", "this region is now the stream's home"),
    ("tenant out of sync", "no other region is in sync, so"),
    ("late events appended", "appended late events"),
    ("voters changed", "changed the regions that vote"),
    ("group or queue failed over", "a global group is failing over"),
    ("transaction aborted", "aborted a transaction and fenced"),
];

/// Includes the paths that were not reached.
pub fn count(plan: &Plan, directory: &Path) -> io::Result<[(String, u64); RECOVERIES.len()]> {
    let paths = Node::all_of(plan).into_iter().map(|node| directory.join(node.log_path()));
    let logs = paths.filter(|path| path.exists()).map(fs::read).collect::<io::Result<Vec<_>>>()?.concat();
    let logs = String::from_utf8_lossy(&logs);
    Ok(RECOVERIES.map(|(name, message)| (format!("recovery: {name}"), logs.matches(message).count() as u64)))
}
