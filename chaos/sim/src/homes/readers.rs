//! Simulates the readers of a home stream, and checks that all receive its events in the same order. The model follows
//! `gateway/subscribe`.

use meridian_types::home::StreamHome;
use meridian_types::{Cursor, Offset, Origin, Partition};
use rand::RngExt as _;

use super::cluster::Node;
use super::{HomeMutant, HomeStreamSim};
use crate::check::Invariant;
use crate::home_catalog::{MAX_PARTITIONS, STREAM, stream_home};

/// A reader reconnects to a random node once in this many of its steps, on average.
const MEAN_STEPS_BETWEEN_RECONNECTS: u32 = 6;

type EventId = (Origin, Offset);

pub struct Reader {
    node: usize,
    cursor: Cursor,
    /// The term in which the node last checked the cursor. 0 for a new subscription.
    term_of_last_cursor_check: u16,
    /// The events received in each partition, in arrival order. Events past a cut are removed when the reader rewinds.
    received_events_by_partition: [Vec<EventId>; MAX_PARTITIONS as usize],
}

impl Reader {
    pub fn new(node: usize) -> Self {
        Self {
            node,
            cursor: Cursor::start(STREAM),
            term_of_last_cursor_check: 0,
            received_events_by_partition: Default::default(),
        }
    }

    /// Returns the cursor to resume from if the reader has read past a cut, as a BAD_CURSOR error does in production.
    fn resume_cursor_if_past_cut(&self, home: &StreamHome) -> Option<Cursor> {
        let prefix = home.longest_prefix(&self.cursor);
        (!prefix.has_reached(&self.cursor)).then_some(prefix)
    }

    fn rewind(&mut self, cursor: Cursor) {
        for (partition, events) in (0..).map(Partition).zip(&mut self.received_events_by_partition) {
            events.retain(|(origin, offset)| *offset < cursor.next(*origin, partition));
        }
        self.cursor = cursor;
    }

    /// Whether the reader has received events from an origin that `home` does not yet list as a current or earlier
    /// home.
    fn has_events_of_unknown_home(&self, home: &StreamHome) -> bool {
        let origins = home.origins();
        self.cursor.lanes().any(|(lane, next)| next > Offset::ZERO && !origins.contains(&lane.origin))
    }

    /// Receives up to `max_events` of the next events in a partition's order, as far as they are `stored`.
    fn read(&mut self, home: &StreamHome, stored: &Cursor, partition: Partition, max_events: u64) {
        let span = home.unfinished_span(partition, |span| self.cursor.next(span.origin, partition));
        let from = self.cursor.next(span.origin, partition);
        let end = from.plus(max_events).min(span.lane_end).min(stored.next(span.origin, partition));
        self.received_events_by_partition[partition.0 as usize]
            .extend((from.0..end.0).map(|offset| (span.origin, Offset(offset))));
        self.cursor.advance(span.origin, partition, end);
    }

    /// Returns a partition in which neither reader has a prefix of the other's events.
    fn find_diverging_partition(&self, other: &Self) -> Option<usize> {
        let mut partitions =
            self.received_events_by_partition.iter().zip(&other.received_events_by_partition);
        partitions.position(|(events, others)| !events.starts_with(others) && !others.starts_with(events))
    }
}

impl HomeStreamSim<'_> {
    pub(super) fn step_reader(&mut self) {
        let index = self.rng.random_range(0..self.readers.len());
        if self.one_in_chance(MEAN_STEPS_BETWEEN_RECONNECTS) {
            (self.readers[index].node, self.readers[index].term_of_last_cursor_check) =
                (self.random_node(), 0);
        }
        let node = self.readers[index].node;
        let home = stream_home(&self.nodes[node].catalog);
        let is_ahead = self.readers[index].has_events_of_unknown_home(&home);
        if std::mem::replace(&mut self.readers[index].term_of_last_cursor_check, home.term) != home.term
            && !is_ahead
            && !self.has_mutant(HomeMutant::ReaderNotToldOfCut)
            && let Some(cursor) = self.readers[index].resume_cursor_if_past_cut(&home)
        {
            self.coverage.record_hit("homes: a reader is told that it is past a cut");
            self.log(format_args!("node {node} in term {} tells reader {index} of a cut", home.term));
            self.readers[index].rewind(cursor);
        }
        if is_ahead && !self.has_mutant(HomeMutant::LaggingNodeDelivers) {
            self.coverage.record_hit("homes: a reader waits for a lagging node");
        } else if !home.pauses_readers() {
            let (partition, max_events) = (self.random_partition(node), self.rng.random_range(1..20));
            let stored = &self.regions[Node::region_of(node)].stored_lane_ends;
            self.readers[index].read(&home, stored, partition, max_events);
        }
        self.check_readers_agree(index);
    }

    /// Checks that a reader has the same order as the others. A reader is skipped until its node has learnt of the last
    /// move, because only then can the reader be told of that move's cut.
    fn check_readers_agree(&mut self, index: usize) {
        let (term, reader) = (stream_home(self.committed_catalog()).term, &self.readers[index]);
        let mut others =
            self.readers.iter().enumerate().filter(|(_, other)| other.term_of_last_cursor_check >= term);
        if reader.term_of_last_cursor_check >= term
            && let Some((other_index, partition)) = others
                .find_map(|(other_index, other)| Some((other_index, reader.find_diverging_partition(other)?)))
        {
            let message =
                format!("readers {index} and {other_index} have different orders in partition {partition}");
            self.fail(Invariant::ReadersAgreeOnOrder, message);
        }
    }

    /// Whether no move is in progress, and every reader has every acknowledged event and knows the last move.
    pub(super) fn readers_have_finished(&self) -> bool {
        let home = stream_home(self.committed_catalog());
        let has_finished = |reader: &Reader| {
            reader.term_of_last_cursor_check == home.term
                && self.regions.iter().all(|region| reader.cursor.has_reached(&region.own_lane_ends()))
        };
        home.pending_move.is_none() && self.readers.iter().all(has_finished)
    }

    /// Checks that each reader has received every acknowledged event once, at its stream offset.
    pub(super) fn check_final_order(&mut self) {
        let home = stream_home(self.committed_catalog());
        if let Some(pending_move) = home.pending_move {
            self.fail(Invariant::Liveness, format!("{pending_move:?} does not finish"));
        }
        for partition in (0..MAX_PARTITIONS).map(Partition) {
            let lanes = self
                .regions
                .iter()
                .map(|region| (region.origin, region.stored_lane_ends.next(region.origin, partition)));
            let acknowledged: Vec<EventId> = lanes
                .flat_map(|(origin, end)| (0..end.0).map(move |offset| (origin, Offset(offset))))
                .collect();
            let mut order = acknowledged.clone();
            order.sort_by_cached_key(|(origin, offset)| home.stream_offset(partition, *origin, *offset));
            for index in 0..self.readers.len() {
                let mut events =
                    self.readers[index].received_events_by_partition[partition.0 as usize].clone();
                let is_in_order = events == order;
                events.sort_unstable();
                if events != acknowledged {
                    let message = format!(
                        "reader {index} has {} events of partition {partition}, which are not the {} acknowledged ones",
                        events.len(),
                        acknowledged.len()
                    );
                    self.fail(Invariant::EveryEventOrdered, message);
                } else if !is_in_order {
                    let message =
                        format!("reader {index} has partition {partition} out of stream offset order");
                    self.fail(Invariant::ReadersAgreeOnOrder, message);
                }
            }
        }
    }
}
