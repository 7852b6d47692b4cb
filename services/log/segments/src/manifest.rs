//! Divides a stream's list of segments into pages. Performs no I/O.
//!
//! ```text
//! root   list of PageEntry   an object of one encrypted part
//! page   list of Segment     the same
//! ```
//!
//! A reader loads only the pages that have its offsets, and a new version reuses the pages that have not changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_types::Lane;

use crate::codec::encode_fields;
use crate::object::{ObjectName, ObjectRef};
use crate::segment::{Piece, Segment};
use crate::summary::RangeSummary;

/// A page ends with the segment that brings it to this many pieces, and is reused if it has at least half as many.
pub(crate) const PIECES_PER_PAGE: usize = 4096;

#[derive(Clone, Debug)]
pub(crate) struct LaneSummary {
    pub lane: Lane,
    pub summary: RangeSummary,
}
encode_fields!(LaneSummary { lane, summary });

#[derive(Clone, Debug)]
pub(crate) struct PageEntry {
    pub object: ObjectRef,
    /// Sorted by lane.
    lanes: Vec<LaneSummary>,
}
encode_fields!(PageEntry { object, lanes });

impl PageEntry {
    pub fn new(object: ObjectRef, segments: &[Segment]) -> Self {
        let mut lanes = BTreeMap::<Lane, RangeSummary>::new();
        for piece in segments.iter().flat_map(|segment| &segment.pieces) {
            lanes
                .entry(piece.lane)
                .and_modify(|all| *all = all.merge(piece.summary))
                .or_insert(piece.summary);
        }
        Self {
            object,
            lanes: lanes.into_iter().map(|(lane, summary)| LaneSummary { lane, summary }).collect(),
        }
    }

    pub fn lane(&self, lane: Lane) -> Option<&RangeSummary> {
        let index = self.lanes.binary_search_by_key(&lane, |entry| entry.lane).ok()?;
        Some(&self.lanes[index].summary)
    }
}

pub(crate) type StoredPage = (PageEntry, Arc<Vec<Segment>>);

/// A whole manifest, as its writer uses it. The default is that of a stream without segments.
#[derive(Clone, Debug, Default)]
pub struct Manifest {
    /// Edit this list, and then write the manifest. The pieces of a lane must not overlap.
    pub segments: Vec<Segment>,
    pub(crate) root: Option<ObjectRef>,
    pub(crate) pages: Vec<StoredPage>,
}

impl Manifest {
    /// A manifest that has not been written, and so reuses no page.
    pub fn new(segments: Vec<Segment>) -> Self {
        Self { segments, ..Self::default() }
    }

    /// Returns the root, pages and segments of the version that was last loaded or written, ignoring later edits.
    pub fn stored_objects(&self) -> impl Iterator<Item = &ObjectRef> {
        let segments =
            self.pages.iter().flat_map(|(_, segments)| segments.iter().map(|segment| &segment.object));
        self.root.iter().chain(self.pages.iter().map(|(page, _)| &page.object)).chain(segments)
    }

    /// Returns each lane's pieces in offset order.
    pub fn pieces_by_lane(&self) -> BTreeMap<Lane, Vec<(&Segment, &Piece)>> {
        let mut lanes = BTreeMap::<Lane, Vec<_>>::new();
        for segment in &self.segments {
            segment
                .pieces
                .iter()
                .for_each(|piece| lanes.entry(piece.lane).or_default().push((segment, piece)));
        }
        lanes.values_mut().for_each(|pieces| pieces.sort_unstable_by_key(|(_, piece)| piece.summary.start));
        lanes
    }

    /// Returns the stored pages that remain valid, and the contents of the pages to write.
    pub(crate) fn paginate(&self) -> (Vec<StoredPage>, Vec<Vec<Segment>>) {
        for (lane, pieces) in self.pieces_by_lane() {
            let is_disjoint = pieces.windows(2).all(|pair| pair[0].1.summary.end <= pair[1].1.summary.start);
            assert!(is_disjoint, "the tiered pieces of lane {lane} overlap");
        }
        let current: BTreeMap<ObjectName, &Segment> =
            self.segments.iter().map(|segment| (segment.object.name, segment)).collect();
        let mut kept = self.pages.clone();
        kept.retain(|(_, segments)| {
            segments.iter().map(|segment| segment.pieces.len()).sum::<usize>() >= PIECES_PER_PAGE / 2
                && segments.iter().all(|segment| current.get(&segment.object.name) == Some(&segment))
        });
        let kept_names: BTreeSet<_> = kept
            .iter()
            .flat_map(|(_, segments)| segments.iter().map(|segment| segment.object.name))
            .collect();
        let (mut pages, mut page, mut piece_count) = (Vec::new(), Vec::new(), 0);
        for segment in self.segments.iter().filter(|segment| !kept_names.contains(&segment.object.name)) {
            page.push(segment.clone());
            piece_count += segment.pieces.len();
            if piece_count >= PIECES_PER_PAGE {
                pages.push(std::mem::take(&mut page));
                piece_count = 0;
            }
        }
        pages.extend((!page.is_empty()).then_some(page));
        (kept, pages)
    }
}
