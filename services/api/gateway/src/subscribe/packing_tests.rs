//! Tests that readers of a lane receive the same responses regardless of which of them encodes a batch.

use meridian_batch::{BatchBuilder, Codec, Event, stamped};
use meridian_types::{LogEpoch, Origin, Partition, RegionId, StreamId, Timestamp};
use meridian_wire::v1::subscribe_start::Format;
use meridian_wire::{GRPC_PREFIX, decode};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::gateway::audience::Audiences;
use crate::subscribe::delivery_format::{DeliveryFormat, Part, skipped, whole};
use meridian_reads::lane_read::LaneBatch;
use meridian_transport::byte_budget::ByteBudget;

const LANE: Lane = Lane { stream: StreamId(1), partition: Partition(7), origin: Origin::first(RegionId(3)) };

fn messages(mut framed: Bytes) -> Vec<v1::SubscribeResponse> {
    let mut messages = Vec::new();
    while !framed.is_empty() {
        let prefix = framed.split_to(GRPC_PREFIX);
        let len = u32::from_be_bytes(prefix[1..].try_into().unwrap());
        messages.push(decode(framed.split_to(len as usize)).unwrap());
    }
    messages
}

/// Generates mostly small batches with an occasional large one.
fn lane(rng: &mut StdRng) -> Vec<LaneBatch> {
    let mut batches: Vec<LaneBatch> = Vec::new();
    for hlc in 0..60 {
        let mut builder = BatchBuilder::new(if rng.random_bool(0.5) { Codec::None } else { Codec::Lz4 });
        let bytes = if rng.random_bool(0.05) { 30_000 } else { rng.random_range(0..1000) };
        for _ in 0..rng.random_range(1..4) {
            let value = Some(Bytes::from(vec![hlc as u8; bytes]));
            let timestamp = Timestamp(rng.random_range(0..100));
            builder.push(&Event { value, timestamp, ..Event::default() }).unwrap();
        }
        let base = batches.last().map_or(Offset(0), LaneBatch::next);
        let events = builder.events();
        let batch = stamped(builder.build().unwrap(), base, LogEpoch(1));
        batches.push(LaneBatch { base, events, hlc, batch, fate: Default::default() });
    }
    batches
}

fn parts(format: DeliveryFormat, batch: &LaneBatch) -> Vec<Part> {
    if format.takes_whole(batch) {
        return vec![whole(LANE, batch.clone(), batch.base)];
    }
    format.parts(LANE, batch.clone(), batch.base).unwrap().map(Result::unwrap).collect()
}

/// The responses that a reader receives and the credit they cost.
#[derive(Debug, PartialEq)]
struct Given {
    messages: Vec<v1::SubscribeResponse>,
    credit: u64,
}

/// Returns the output of a reader that encodes every batch itself.
fn alone(format: DeliveryFormat, batches: &[LaneBatch]) -> Given {
    let mut given = Given { messages: Vec::new(), credit: 0 };
    for part in batches.iter().flat_map(|batch| parts(format, batch)) {
        given.messages.push(v1::SubscribeResponse { response: Some(part.response) });
        given.credit += part.credit;
    }
    given
}

/// Returns the output of a reader that shares responses with others, and how many batches it encoded itself.
fn among_others(audience: &Audience, format: DeliveryFormat, batches: &[LaneBatch]) -> (Given, usize) {
    let form = format.form().map(|form| (LANE, form));
    let next: Vec<_> = batches.iter().map(|batch| Selected::Sent(batch.clone(), batch.base)).collect();
    let mut packing = Packing::default();
    packing.begin(BytePermit::default(), batches.iter().map(|batch| batch.batch.len()).sum());
    let (mut sent, mut credit, mut at, mut encoded) = (Vec::new(), 0, 0, 0);
    loop {
        if let Some(form) = form {
            let copied = packing.add_shared(audience, form, &next[at..]);
            (credit, at) = (credit + copied.credit, at + copied.batches);
        }
        let Some(batch) = batches.get(at) else { break };
        if form.is_some() {
            packing.begin_to_share();
        }
        for part in parts(format, batch) {
            credit += part.credit;
            let before = packing.add(part.response, part.credit as usize);
            sent.extend(before.into_iter().flat_map(|(before, _)| before));
        }
        if let Some(form) = form {
            packing.share(audience, form, (batch.base, batch.next()));
        }
        (at, encoded) = (at + 1, encoded + 1);
    }
    sent.extend(packing.take().into_iter().flat_map(|(last, _)| last));
    (Given { messages: messages(sent.into()), credit }, encoded)
}

#[test]
fn readers_of_one_form_are_given_what_one_of_them_encoded_and_others_their_own() {
    let format = |start: v1::SubscribeStart| DeliveryFormat::of(&start).unwrap();
    let events = v1::SubscribeStart { format: Format::Events.into(), ..Default::default() };
    let formats = [
        format(v1::SubscribeStart::default()),
        format(v1::SubscribeStart { max_message_bytes: 5 << 20, ..Default::default() }),
        format(events.clone()),
        format(v1::SubscribeStart { not_before_ms: Some(50), ..events }),
    ];
    for seed in 0..20 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (audience, batches) = (Audiences::default().join(LANE.stream), lane(&mut rng));
        let mut readers: Vec<_> = formats.iter().cycle().take(16).map(|format| (*format, 0)).collect();
        let (mut all, mut encoded) = (0, 0);
        for end in 1..=batches.len() {
            for (format, next) in &mut readers {
                if end < batches.len() && rng.random_bool(0.7) {
                    continue;
                }
                let new = &batches[std::mem::replace(next, end)..end];
                let (given, by_itself) = among_others(&audience, *format, new);
                assert_eq!(given, alone(*format, new), "seed {seed}");
                (all, encoded) = (all + new.len(), encoded + by_itself);
            }
        }
        // A quarter of the readers encode everything, and every reader encodes the large batches.
        assert!(3 * encoded < 2 * all, "seed {seed}: {encoded} of {all}");
    }
}

#[test]
fn lanes_go_together_and_their_permits_with_them() {
    let budget = ByteBudget::new(1000);
    let other = Lane { partition: Partition(8), ..LANE };
    let batch = |bytes| LaneBatch {
        base: Offset(5),
        events: 2,
        hlc: 1,
        batch: vec![1; bytes].into(),
        fate: Default::default(),
    };
    let mut packing = Packing::default();
    packing.begin(budget.take(100).unwrap(), 100);
    assert!(packing.add(skipped(LANE, Offset(0), Offset(5)).response, 0).is_none());
    assert!(packing.add(whole(LANE, batch(60), Offset(5)).response, 60).is_none());
    packing.is_done_with(60);
    assert!(packing.add(skipped(LANE, Offset(7), Offset(9)).response, 0).is_none());
    packing.end();
    assert_eq!(budget.taken(), 60, "the rest was read for nothing");
    packing.begin(budget.take(50).unwrap(), 50);
    assert!(packing.add(skipped(other, Offset(9), Offset(10)).response, 0).is_none());
    assert!(packing.add(whole(other, batch(50), Offset(5)).response, 50).is_none());
    packing.is_done_with(50);
    packing.end();
    let (answers, room) = packing.take().unwrap();
    assert_eq!((room.bytes(), budget.taken()), (110, 110));
    let expected = [
        skipped(LANE, Offset(0), Offset(5)),
        whole(LANE, batch(60), Offset(5)),
        skipped(LANE, Offset(7), Offset(9)),
        skipped(other, Offset(9), Offset(10)),
        whole(other, batch(50), Offset(5)),
    ];
    let expected = expected.map(|part| v1::SubscribeResponse { response: Some(part.response) });
    assert_eq!(messages(answers), expected);
    drop(room);
    assert!(packing.take().is_none() && budget.taken() == 0);
}
