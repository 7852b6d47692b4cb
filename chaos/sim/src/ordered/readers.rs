//! Models the readers of an ordered stream, and checks that all receive each event once, in the same order.

use std::sync::Arc;

use meridian_order::{ConsecutiveCuts, Cut};
use meridian_types::{Offset, Partition};
use rand::RngExt as _;

use super::cluster::Node;
use super::{LogPosition, OrderSim};
use crate::check::Invariant;
use crate::home_catalog::{MAX_PARTITIONS, NODES_PER_REGION};

const MAX_CUTS_PER_READ: usize = 4;

#[derive(Default)]
pub struct OrderedStreamReader {
    /// The number of events that the reader has received from each lane.
    received_count_by_lane: Cut,
}

impl OrderSim<'_> {
    /// Lets a random reader receive a few events. It reads from any node during faults, and from one fixed region
    /// afterwards.
    pub(super) fn step_reader(&mut self) {
        let reader = self.rng.random_range(0..self.readers.len());
        let node = match self.injects_faults {
            true => self.random_node(),
            false => {
                reader % self.regions.len() * NODES_PER_REGION + self.rng.random_range(0..NODES_PER_REGION)
            }
        };
        for partition in (0..MAX_PARTITIONS).map(Partition) {
            self.read_next_events(reader, node, partition);
        }
    }

    fn read_next_events(&mut self, reader: usize, node: usize, partition: Partition) {
        let (cuts, next_offset) = (
            &self.nodes[node].decided_cuts,
            self.readers[reader].received_count_by_lane.stream_offset(partition),
        );
        if cuts.last().is_none_or(|cut| cut.stream_offset(partition) <= next_offset) {
            return;
        }
        let first = cuts.partition_point(|cut| cut.stream_offset(partition) <= next_offset);
        let window = ConsecutiveCuts {
            preceding_cut: first.checked_sub(1).map_or_else(Arc::default, |index| cuts[index].clone()),
            first_cut_index: first as u64,
            cuts: cuts.iter().skip(first).take(MAX_CUTS_PER_READ).cloned().collect(),
        };
        // A Kafka reader has only its stream offset, and a gRPC reader has its lane positions.
        let positions = match reader.is_multiple_of(2) {
            true => window.lane_offsets_at(partition, next_offset),
            false => self.readers[reader].received_count_by_lane.clone(),
        };
        let mut credit: u64 = self.rng.random_range(1..20);
        for span in window.unread_event_spans(partition, |origin| positions.get(origin, partition)) {
            let reachable = self.regions_reachable_from(Node::region_of(node));
            let stored_end = reachable.map(|region| region.event_lane_ends.get(span.origin, partition)).max();
            for offset in
                (positions.get(span.origin, partition).max(span.lane_start).0..span.lane_end.0).map(Offset)
            {
                if credit == 0 || offset >= stored_end.unwrap_or_default() {
                    return;
                }
                credit -= 1;
                self.receive_event(reader, partition, span.stream_offset(offset), (span.origin, offset));
            }
        }
    }

    fn receive_event(
        &mut self,
        reader: usize,
        partition: Partition,
        stream_offset: Offset,
        event: LogPosition,
    ) {
        let ((origin, offset), positions) = (event, &mut self.readers[reader].received_count_by_lane);
        let (count, is_next) =
            (positions.stream_offset(partition), positions.get(origin, partition) == offset);
        positions.advance(origin, partition, offset.plus(1));
        let longest = &mut self.longest_event_sequence_by_partition[partition.0 as usize];
        let expected = longest.get(count.0 as usize).copied().unwrap_or_else(|| {
            longest.push(event);
            event
        });
        if event != expected || stream_offset != count {
            let message = format!(
                "reader {reader} receives {event:?} at {stream_offset:?} of {partition:?}, instead of {expected:?} at {count:?}"
            );
            self.fail(Invariant::ReadersAgreeOnOrder, message);
        } else if !is_next {
            let message = format!("reader {reader} skips or repeats an event of {partition:?} at {event:?}");
            self.fail(Invariant::EveryEventOrdered, message);
        }
    }

    /// Whether the readers in the running regions have received all events of those regions.
    pub(super) fn readers_have_finished(&self) -> bool {
        self.readers.iter().zip(self.regions.iter().cycle()).all(|(reader, own_region)| {
            own_region.is_down
                || self.regions.iter().all(|region| {
                    region.is_down || region.are_own_events_within_cut(&reader.received_count_by_lane)
                })
        })
    }
}
