//! Chooses the segments to rewrite, and the objects to delete.

use std::collections::BTreeMap;

use meridian_segments::{ObjectName, Segment};
use meridian_types::Timestamp;

/// This many segments of similar size are merged, so an event is rewritten a logarithmic number of times.
pub(crate) const SEGMENTS_PER_MERGE: usize = 8;

/// Returns the time of the oldest deletion whose events are still in a segment.
pub(crate) fn oldest_deletion(segments: &[Segment]) -> Option<Timestamp> {
    segments.iter().map(|segment| segment.dead_since).filter(|time| time.0 > 0).min()
}

/// Returns segments to rewrite together: those for whose deletion time `is_due` holds, or else small ones. Unless there
/// is only one, they total at most twice `segment_bytes`.
pub(crate) fn next_rewrite(
    segments: &[Segment],
    segment_bytes: u64,
    is_due: impl Fn(Timestamp) -> bool,
) -> Vec<Segment> {
    let (mut due, mut due_bytes) = (Vec::new(), 0);
    for segment in segments.iter().filter(|segment| segment.dead_since.0 > 0 && is_due(segment.dead_since)) {
        due_bytes += segment.object.len;
        if due.is_empty() || due_bytes <= 2 * segment_bytes {
            due.push(segment.clone());
        }
    }
    if !due.is_empty() {
        return due;
    }
    let mut size_classes = BTreeMap::<u32, Vec<&Segment>>::new();
    for segment in segments.iter().filter(|segment| segment.object.len < segment_bytes / 4) {
        let class =
            size_classes.entry(segment.object.len.max(1).ilog(SEGMENTS_PER_MERGE as u64)).or_default();
        class.push(segment);
        if class.len() == SEGMENTS_PER_MERGE {
            return class.iter().copied().cloned().collect();
        }
    }
    Vec::new()
}

/// Returns the object to which a path belongs. In a directory, an interrupted upload leaves a file with the suffix `#N`.
pub(crate) fn object_at(path: &str) -> Option<ObjectName> {
    ObjectName::parse(path.split_once('#').map_or(path, |(name, _)| name))
}

/// The differences between one version of a manifest and a later listing of its directory.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Inventory {
    /// Paths that no later manifest can list.
    pub orphans: Vec<String>,
    /// Paths that become orphans if the next version is an empty commit.
    pub uncommitted: Vec<String>,
    /// The manifest's objects that are absent or have the wrong size.
    pub missing: Vec<ObjectName>,
}

impl Inventory {
    /// Both `expected` and `listing` give sizes. Paths that Meridian cannot have written are ignored.
    pub fn new(version: u64, expected: BTreeMap<ObjectName, u64>, listing: Vec<(String, u64)>) -> Self {
        let (mut inventory, mut missing) = (Self::default(), expected.clone());
        for (path, size) in listing {
            let Some(name) = object_at(&path) else { continue };
            if let Some(expected_size) = expected.get(&name).filter(|_| path == name.path()) {
                if *expected_size == size {
                    missing.remove(&name);
                }
            } else if name.version <= version {
                inventory.orphans.push(path);
            } else if name.version == version + 1 {
                inventory.uncommitted.push(path);
            }
        }
        inventory.missing.extend(missing.into_keys());
        inventory
    }
}
