//! Reads individual events by offset, for redelivery and for dead letters.

use std::collections::{BTreeMap, BTreeSet};

use meridian_batch::{Limits, decode, outside_transaction};
use meridian_coordination::queue::jobs::Place;
use meridian_coordination::queue::{Content, set_apart};
use meridian_types::limits::BATCH_BYTES;
use meridian_types::{Hlc, Lane, NodeId, Offset};
use meridian_wire::{ApiError, Reason, v1};

use super::desk::Desk;
use super::letter_batch::original_of;
use crate::manager::GroupManager;
use meridian_reads::anywhere::read_anywhere;
use meridian_reads::lane_read::{LaneBatch, LaneRead, damaged, read_with_room};
use meridian_reads::peers::PeerError;

/// Size of one read. A larger batch is returned whole.
const READ_BYTES: usize = 128 * 1024;

/// The result of fetching events. A requested event that no field accounts for no longer exists.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub found: BTreeMap<Place, Content>,
    /// Lanes that cannot be read now.
    pub late: BTreeSet<Lane>,
    /// Events that were not read because the byte limit was reached.
    pub left: BTreeSet<Place>,
}

impl Desk {
    /// Reads events of the queue's stream, up to about `max_bytes` but at least one. A redriven event that the stream
    /// no longer retains is read from its dead letter.
    pub(super) async fn contents(&self, mut places: Vec<Place>, bytes: usize) -> Contents {
        let mut contents = self.read_places(&places, bytes).await;
        places.retain(|place| !contents.found.contains_key(place) && !contents.left.contains(place));
        if places.is_empty() {
            return contents;
        }
        let letters = self.change(|work, _| {
            places.iter().filter_map(|place| Some((*place, work.queue.redriven_from(*place)?))).collect()
        });
        let mut letters: BTreeMap<Place, Place> = letters.map(|(letters, _)| letters).unwrap_or_default();
        letters.retain(|_, letter| self.manager.catalog().state().stream(letter.lane.stream).is_some());
        let wanted: Vec<Place> = letters.values().copied().collect();
        let mut copies = self.read_places(&wanted, bytes).await;
        for (place, letter) in letters {
            if let Some(content) = copies.found.remove(&letter).and_then(|copy| original_of(copy, place)) {
                contents.found.insert(place, content);
            } else if copies.left.contains(&letter) {
                contents.left.insert(place);
            } else if copies.late.contains(&letter.lane) {
                contents.late.insert(place.lane);
            }
        }
        contents
    }

    async fn read_places(&self, places: &[Place], bytes: usize) -> Contents {
        let mut lanes: BTreeMap<Lane, BTreeSet<Offset>> = BTreeMap::new();
        for &Place { lane, offset } in places {
            lanes.entry(lane).or_default().insert(offset);
        }
        for (lane, offsets) in &mut lanes {
            *offsets = offsets.split_off(&self.manager.reads().first_untrimmed(*lane));
        }
        let (mut contents, mut wanted) = (Contents::default(), bytes);
        for (lane, offsets) in lanes {
            match self.manager.events_at(lane, offsets, wanted).await {
                Ok((found, left)) => {
                    wanted = wanted.saturating_sub(found.values().map(Content::bytes).sum());
                    contents.left.extend(left.into_iter().map(|offset| Place { lane, offset }));
                    let found = found.into_iter().map(|(offset, content)| (Place { lane, offset }, content));
                    contents.found.extend(found);
                }
                Err(error) => {
                    tracing::debug!(%lane, %error, "failed to read a queue's events");
                    contents.late.insert(lane);
                }
            }
        }
        contents
    }
}

impl GroupManager {
    /// Reads batches of a lane from any node of the region that serves it. Also returns the lane's end.
    pub(super) async fn read_batches(&self, lane: Lane, from: Offset) -> Result<LaneRead, ApiError> {
        let read = || read_anywhere(self.reads(), lane, from, READ_BYTES);
        read_with_room(&self.gateway().budgets().delivery, READ_BYTES, read).await
    }

    /// Reads events of a lane until they total `max_bytes`, and returns them with the offsets not yet read. Events that
    /// no region retains are in neither set.
    async fn events_at(
        &self,
        lane: Lane,
        offsets: BTreeSet<Offset>,
        most: usize,
    ) -> Result<(BTreeMap<Offset, Content>, BTreeSet<Offset>), ApiError> {
        let mut wanted = offsets.clone();
        let (mut found, mut bytes) = (BTreeMap::new(), 0);
        while let Some(from) = wanted.first().copied().filter(|_| bytes < most) {
            let (batches, _, _room) = self.read_batches(lane, from).await?;
            let next = batches.last().map_or(from, LaneBatch::next);
            if next <= from && !self.reads().is_written(lane) {
                // The lane ended when its region was restored or removed. Only another region can have more of it.
                wanted.clear();
                break;
            }
            if next <= from {
                let message = format!("this region does not have offset {from} of lane {lane} yet");
                return Err(ApiError::new(Reason::NotReady, message));
            }
            let rest = wanted.split_off(&next);
            let opened = self.open_batches(lane, batches, std::mem::replace(&mut wanted, rest)).await?;
            bytes += opened.iter().map(|(_, content)| content.bytes()).sum::<usize>();
            found.extend(opened);
        }
        let is_missing = |offset: &Offset| !found.contains_key(offset) && !wanted.contains(offset);
        let missing = offsets.into_iter().filter(is_missing).collect::<BTreeSet<_>>();
        if !missing.is_empty() {
            found.extend(self.events_elsewhere(lane, missing).await?);
        }
        Ok((found, wanted))
    }

    /// Reads from other regions the events that this region no longer has, or never had.
    async fn events_elsewhere(
        &self,
        lane: Lane,
        offsets: BTreeSet<Offset>,
    ) -> Result<BTreeMap<Offset, Content>, ApiError> {
        let Some(shard) = self.reads().shard_of(lane) else { return Ok(BTreeMap::new()) };
        let mut found = BTreeMap::new();
        let held = self.reads().held_elsewhere(lane.stream, &BTreeSet::from([shard]), None).await;
        for offset in offsets {
            if found.contains_key(&offset) {
                continue;
            }
            let holders = held.get(&lane).into_iter().flatten();
            for holding in holders.filter(|holding| holding.start <= offset && offset < holding.end) {
                match self.read_far(holding.node, lane, offset).await {
                    Ok(batches) => {
                        found.extend(self.open_batches(lane, batches, BTreeSet::from([offset])).await?);
                        break;
                    }
                    Err(error) => tracing::debug!(%lane, ?error, "failed to read events from another region"),
                }
            }
            if !found.contains_key(&offset) && self.is_any_region_silent() {
                let message = "cannot fetch the event: it is not in this region, and another region that may have it \
                 is unreachable";
                return Err(ApiError::new(Reason::NotReady, message));
            }
        }
        Ok(found)
    }

    async fn read_far(&self, node: NodeId, lane: Lane, from: Offset) -> Result<Vec<LaneBatch>, PeerError> {
        let read = || self.reads().peers().read_lane(node, lane, from, READ_BYTES as u64);
        Ok(read_with_room(&self.gateway().budgets().delivery, READ_BYTES, read).await?.0)
    }

    fn is_any_region_silent(&self) -> bool {
        let state = self.catalog().state();
        state
            .nodes()
            .any(|node| self.reads().is_elsewhere(node.id) && self.reads().silent_nodes().has(node.id))
    }

    /// Extracts the events at the given offsets, decompressing one batch at a time.
    async fn open_batches(
        &self,
        lane: Lane,
        batches: Vec<LaneBatch>,
        wanted: BTreeSet<Offset>,
    ) -> Result<Vec<(Offset, Content)>, ApiError> {
        let _opened = self.gateway().budgets().opened.acquire(BATCH_BYTES as u64).await;
        let picked = tokio::task::spawn_blocking(move || pick(lane, batches, &wanted)).await;
        picked.map_err(|_| self.not_ready())?
    }
}

fn pick(
    lane: Lane,
    batches: Vec<LaneBatch>,
    wanted: &BTreeSet<Offset>,
) -> Result<Vec<(Offset, Content)>, ApiError> {
    let mut picked = Vec::new();
    for batch in batches {
        let (base, hlc) = (batch.base, Hlc(batch.hlc));
        if wanted.range(base..batch.next()).next().is_none() || batch.is_hidden() {
            continue;
        }
        let records = decode(outside_transaction(batch.batch), &Limits::STORED)
            .map_err(|error| damaged(lane, base, &error))?;
        for (place, record) in (0..).zip(records) {
            let offset = base.plus(place);
            if wanted.contains(&offset) {
                let mut event = stored_event(offset, record.event);
                set_apart(&mut event);
                picked.push((offset, Content { hlc, event }));
            }
        }
    }
    Ok(picked)
}

fn stored_event(offset: Offset, event: meridian_batch::Event) -> v1::StoredEvent {
    let header = |header: meridian_batch::Header| v1::Header { key: header.key, value: header.value };
    v1::StoredEvent {
        offset: offset.0,
        timestamp_ms: event.timestamp.0,
        key: event.key,
        value: event.value,
        headers: event.headers.into_iter().map(header).collect(),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use meridian_batch::{BatchBuilder, Codec, Event};

    use super::*;

    #[test]
    fn events_are_taken_from_the_middle_of_batches() {
        let batch = |base: u64, values: &[&'static str]| {
            let mut builder = BatchBuilder::new(Codec::Lz4);
            for value in values {
                builder.push(&Event { value: Some(Bytes::from(*value)), ..Event::default() }).unwrap();
            }
            let events = values.len() as u32;
            LaneBatch {
                base: Offset(base),
                events,
                hlc: base,
                batch: builder.build().unwrap(),
                fate: Default::default(),
            }
        };
        let batches =
            vec![batch(10, &["a", "b", "c"]), LaneBatch::none_before(Offset(20)), batch(20, &["d"])];
        let wanted = BTreeSet::from([11, 12, 15, 20, 21].map(Offset));
        let picked = pick(Lane::default(), batches, &wanted).unwrap();
        let seen: Vec<_> = picked
            .iter()
            .map(|(offset, content)| (offset.0, content.hlc.0, content.event.value.as_deref().unwrap()))
            .collect();
        assert_eq!(seen, [(11, 10, &b"b"[..]), (12, 10, &b"c"[..]), (20, 20, &b"d"[..])]);
    }
}
