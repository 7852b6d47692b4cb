//! Decides what readers receive of a home stream's late events. Subscriptions, Kafka fetches, key scans and work queues all
//! use [`resolve_late_batches`].

use std::sync::Arc;

use bytes::Bytes;
use meridian_batch::{
    BatchBuilder, BatchError, BatchLimits, BatchView, Codec, Event, Header, Record, batch_without_events,
    decode_batch, is_possibly_superseded, mark_possibly_superseded, with_offset_and_epoch,
};
use meridian_reads::lane_read::{LaneBatch, damaged_batch_error};
use meridian_reads::visibility::quarantine_end;
use meridian_storage::index::TransactionStatus;
use meridian_types::home::{LATE_HEADER, StreamHome};
use meridian_types::limits::BATCH_BYTES;
use meridian_types::settings::CleanupPolicy;
use meridian_types::{Lane, Offset};
use meridian_wire::ApiError;

use crate::gateway::Gateway;
use crate::gateway::late_filters::{KeyStatus, LateFilter};

/// A read ends early once rewriting has enlarged it by this much, because its memory permit covers only the stored size.
const MAX_READ_GROWTH_BYTES: usize = 256 * 1024;

/// Converts the batches of a read that started at `from` to those that readers receive. Only late batches change:
///
/// - A quarantined batch counts as aborted.
/// - A transactional batch counts as aborted, because its producer may have repeated the transaction in the new home. In a
///   compacted topic, it is also hidden.
/// - A batch that its producer also stored in another home is hidden.
/// - In a compacted topic, an event is hidden if a newer home is known to have committed a write of its key.
/// - All other events get [`LATE_HEADER`].
///
/// Hidden events become an aborted batch that covers their offsets but has no records. The result can end before `batches`
/// does. It is `None` if the first batch cannot be decided yet, in which case the caller must read again.
///
/// # Errors
/// DAMAGED, or NOT_READY if the node is stopping.
pub async fn resolve_late_batches(
    gateway: &Gateway,
    home: &StreamHome,
    lane: Lane,
    from: Offset,
    batches: Vec<LaneBatch>,
) -> Result<Option<Vec<LaneBatch>>, ApiError> {
    resolve_batches(gateway, home, lane, from, batches, KeyStatus::Superseded).await
}

async fn resolve_batches(
    gateway: &Gateway,
    home: &StreamHome,
    lane: Lane,
    from: Offset,
    batches: Vec<LaneBatch>,
    min_hidden_status: KeyStatus,
) -> Result<Option<Vec<LaneBatch>>, ApiError> {
    let (mut resolved, mut growth_bytes) = (Vec::with_capacity(batches.len()), 0);
    for batch in batches {
        let is_late =
            home.span_of(lane.partition, lane.origin, batch.base_offset).is_some_and(|span| span.is_late);
        if !is_late || batch.event_count == 0 {
            resolved.push(batch);
            continue;
        }
        let (stored_bytes, hole_len) = (batch.batch.len(), batch.hole_len);
        let Some(mut parts) =
            Box::pin(resolve_late_batch(gateway, home, lane, batch, min_hidden_status)).await?
        else {
            return Ok((!resolved.is_empty()).then_some(resolved));
        };
        if let Some(first) = parts.first_mut() {
            first.hole_len = hole_len;
        }
        parts.retain(|part| part.next_offset() > from);
        growth_bytes += parts.iter().map(|part| part.batch.len()).sum::<usize>().saturating_sub(stored_bytes);
        resolved.append(&mut parts);
        if growth_bytes > MAX_READ_GROWTH_BYTES {
            break;
        }
    }
    Ok(Some(resolved))
}

/// Applies [`resolve_late_batches`] to a Kafka fetch that started at `from`, in a late span. Returns the batches of that
/// span, and the base offsets of the aborted ones.
///
/// Also hides the events whose key may be superseded, so that a late value never replaces a newer one in a Kafka
/// application's table.
///
/// # Errors
/// Same as [`resolve_late_batches`].
pub async fn resolve_late_kafka_batches(
    gateway: &Gateway,
    home: &StreamHome,
    lane: Lane,
    from: Offset,
    stored: Vec<Bytes>,
) -> Result<(Vec<Bytes>, Vec<Offset>), ApiError> {
    let span_end = home.span_of(lane.partition, lane.origin, from).map_or(from, |span| span.lane_end);
    let mut batches = Vec::with_capacity(stored.len());
    for batch in stored {
        let view = BatchView::new(&batch).map_err(|error| damaged_batch_error(lane, from, &error))?;
        let (base_offset, event_count) = (view.base_offset(), view.last_offset_delta().unsigned_abs() + 1);
        if base_offset < span_end {
            let transaction_status = TransactionStatus::Committed;
            batches.push(LaneBatch {
                hole_len: 0,
                base_offset,
                event_count,
                hlc: 0,
                batch,
                transaction_status,
            });
        }
    }
    let resolved =
        resolve_batches(gateway, home, lane, from, batches, KeyStatus::Unknown).await?.unwrap_or_default();
    let last_base_offset = resolved.last().map(|batch| batch.base_offset);
    let (mut batches, mut aborted_offsets) = (Vec::new(), Vec::new());
    for LaneBatch { base_offset, batch, transaction_status, .. } in resolved {
        let has_records = BatchView::new(&batch).is_ok_and(|view| view.records_count() > 0);
        if has_records && transaction_status == TransactionStatus::Aborted {
            aborted_offsets.push(base_offset);
        }
        // As after log compaction, a client needs an empty batch only to advance past the end of the read.
        if has_records || Some(base_offset) == last_base_offset {
            batches.push(batch);
        }
    }
    Ok((batches, aborted_offsets))
}

/// Hides the restored late events that [`resolve_late_kafka_batches`] hid in the backed-up stream.
///
/// # Errors
/// A batch is damaged.
pub fn hide_restored_late_batches(batches: &mut Vec<Bytes>) -> Result<(), BatchError> {
    let hidden_last = batches.last().filter(|last| is_possibly_superseded(last));
    let empty_last = hidden_last.map(|last| batch_without_events(last)).transpose()?;
    batches.retain(|batch| !is_possibly_superseded(batch));
    batches.extend(empty_last);
    Ok(())
}

async fn resolve_late_batch(
    gateway: &Gateway,
    home: &StreamHome,
    lane: Lane,
    mut batch: LaneBatch,
    min_hidden_status: KeyStatus,
) -> Result<Option<Vec<LaneBatch>>, ApiError> {
    let base_offset = batch.base_offset;
    if quarantine_end(&gateway.catalog().state(), lane, base_offset).is_some() {
        return Ok(Some(vec![LaneBatch { transaction_status: TransactionStatus::Aborted, ..batch }]));
    }
    let damaged_error = move |error: BatchError| damaged_batch_error(lane, base_offset, &error);
    let view = BatchView::new(&batch.batch).map_err(damaged_error)?;
    if view.is_control() {
        return Ok(Some(vec![batch]));
    }
    let (is_transactional, is_idempotent) = (view.is_transactional(), view.producer_id().0 >= 0);
    let is_compacted = gateway
        .catalog()
        .state()
        .stream(lane.stream)
        .is_some_and(|row| CleanupPolicy::effective(&row.settings.labels, false).compact);
    if is_transactional {
        if is_compacted {
            batch.batch = batch_without_events(&batch.batch).map_err(damaged_error)?;
        }
        batch.transaction_status = TransactionStatus::Aborted;
        return Ok(Some(vec![batch]));
    }
    let filter = if is_compacted || is_idempotent {
        gateway
            .late_filters()
            .get(gateway.reads(), home, lane, base_offset..batch.next_offset(), is_compacted)
            .await
    } else {
        Some(Arc::default())
    };
    let Some(filter) = filter else { return Ok(None) };
    let region = gateway.catalog().state().region(lane.origin.region).map(|region| region.name.to_string());
    let header = Header { key: LATE_HEADER.to_owned(), value: region.map(Bytes::from) };
    let _permit = gateway.memory_budgets().batch_unpacking_memory.acquire(BATCH_BYTES as u64).await;
    let parts =
        tokio::task::spawn_blocking(move || split_late_batch(batch, &filter, min_hidden_status, &header))
            .await;
    parts.map_err(|_| gateway.not_ready_error())?.map(Some).map_err(damaged_error)
}

/// Splits a non-transactional batch into runs of hidden events, and runs of visible events that have `header`. The new
/// batches have no producer.
fn split_late_batch(
    stored: LaneBatch,
    filter: &LateFilter,
    min_hidden_status: KeyStatus,
    header: &Header,
) -> Result<Vec<LaneBatch>, BatchError> {
    let (epoch, hlc) = (BatchView::new(&stored.batch)?.partition_leader_epoch(), stored.hlc);
    let records = decode_batch(stored.batch, &BatchLimits::FOR_STORED_BATCHES)?;
    let (codec, was_retried) = (records.info().codec, filter.was_retried(&records));
    let is_hidden = |record: &Record| was_retried || filter.key_status(record) >= min_hidden_status;
    let needs_mark = |record: &Record| !is_hidden(record) && filter.key_status(record) == KeyStatus::Unknown;
    let (mut records, mut parts) = (records.peekable(), Vec::new());
    while let Some(first) = records.next() {
        let (is_hidden_run, is_marked_run) = (is_hidden(&first), needs_mark(&first));
        let rewrite = |event: &Event| {
            if is_hidden_run {
                return Event { timestamp: event.timestamp, ..Event::default() };
            }
            let mut event = event.clone();
            event.headers.push(header.clone());
            event
        };
        let mut builder = BatchBuilder::new(if is_hidden_run { Codec::None } else { codec })
            .with_limits(BatchLimits::FOR_STORED_BATCHES);
        if builder.push(&rewrite(&first.event)).is_ok() {
            while let Some(record) = records.peek()
                && is_hidden(record) == is_hidden_run
                && needs_mark(record) == is_marked_run
                && builder.push(&rewrite(&record.event)).is_ok()
            {
                records.next();
            }
        } else {
            // The event itself has no room for the header. It may even fit a batch only when it is compressed.
            builder = builder
                .with_limits(BatchLimits { max_batch_bytes: usize::MAX, ..BatchLimits::FOR_STORED_BATCHES });
            builder.push(&first.event)?;
        }
        let event_count = builder.event_count();
        let batch = with_offset_and_epoch(builder.build()?, first.offset, epoch);
        let (batch, transaction_status) = if is_hidden_run {
            (batch_without_events(&batch)?, TransactionStatus::Aborted)
        } else if is_marked_run {
            (mark_possibly_superseded(&batch)?, TransactionStatus::Committed)
        } else {
            (batch, TransactionStatus::Committed)
        };
        parts.push(LaneBatch {
            hole_len: 0,
            base_offset: first.offset,
            event_count,
            hlc,
            batch,
            transaction_status,
        });
    }
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use meridian_batch::{IdempotentProducer, ProducerSequence};
    use meridian_shard::retry_rows::fingerprint;
    use meridian_types::{LogEpoch, ProducerEpoch, ProducerId, Timestamp};

    use super::*;
    use crate::gateway::late_filters::KeyStatus::{Superseded, Unknown};

    fn header() -> Header {
        Header { key: LATE_HEADER.to_owned(), value: Some(Bytes::from_static(b"us")) }
    }

    fn event(key: &'static str, time: u64) -> Event {
        Event { key: Some(Bytes::from(key)), timestamp: Timestamp(time), ..Event::default() }
    }

    /// Returns a batch at offset 40.
    fn stored_batch(mut builder: BatchBuilder, events: &[Event]) -> LaneBatch {
        events.iter().for_each(|event| builder.push(event).unwrap());
        let batch = with_offset_and_epoch(builder.build().unwrap(), Offset(40), LogEpoch(2));
        LaneBatch { event_count: events.len() as u32, hlc: 9, batch, ..LaneBatch::gap_before(Offset(40)) }
    }

    /// Returns each part's first offset, number of offsets and number of records.
    fn split(batch: LaneBatch, filter: &LateFilter) -> Vec<(u64, u32, i32)> {
        let describe = |part: LaneBatch| {
            let view = BatchView::new(&part.batch).unwrap();
            assert_eq!(
                (view.base_offset(), view.last_offset_delta() + 1),
                (part.base_offset, part.event_count as i32)
            );
            assert_eq!(part.is_marker_or_aborted(), view.records_count() == 0);
            (part.base_offset.0, part.event_count, view.records_count())
        };
        split_late_batch(batch, filter, Superseded, &header()).unwrap().into_iter().map(describe).collect()
    }

    #[test]
    fn added_header_changes_nothing_else() {
        let batch = |headers: &[Header]| {
            let value = Some(Bytes::from(vec![b'x'; 500]));
            let events = [7, 3].map(|time| Event {
                value: value.clone(),
                headers: headers.to_vec(),
                ..event("a", time)
            });
            stored_batch(BatchBuilder::new(Codec::Zstd), &events)
        };
        let parts =
            split_late_batch(batch(&[Header::default()]), &LateFilter::default(), Superseded, &header())
                .unwrap();
        assert_eq!(parts, [batch(&[Header::default(), header()])]);
    }

    #[test]
    fn superseded_events_keep_their_offsets() {
        let events = [event("a", 1), event("b", 1), event("c", 1), Event::default()];
        let filter = LateFilter {
            first_offset: Offset(40),
            key_statuses: vec![Unknown, Superseded, Superseded, Superseded],
            ..LateFilter::default()
        };
        let batch = stored_batch(BatchBuilder::new(Codec::None), &events);
        let for_kafka = split_late_batch(batch.clone(), &filter, Unknown, &header()).unwrap();
        assert_eq!((for_kafka[0].event_count, for_kafka[0].is_marker_or_aborted()), (3, true));
        assert_eq!(split(batch, &filter), [(40, 1, 1), (41, 2, 0), (43, 1, 1)]);
    }

    #[test]
    fn possibly_superseded_events_stay_hidden_from_kafka_after_a_restore() {
        let key_statuses = vec![Unknown, KeyStatus::Current, Unknown];
        let filter = LateFilter { first_offset: Offset(40), key_statuses, ..LateFilter::default() };
        let batch = stored_batch(BatchBuilder::new(Codec::Zstd), &["a", "b", "c"].map(|key| event(key, 1)));
        assert_eq!(split(batch.clone(), &filter), [(40, 1, 1), (41, 1, 1), (42, 1, 1)]);
        let restore = |part: LaneBatch| {
            meridian_batch::validate_and_fix_non_transactional(part.batch, &BatchLimits::DEFAULT).unwrap().0
        };
        let backed_up = split_late_batch(batch, &filter, Superseded, &header()).unwrap();
        let mut batches: Vec<Bytes> = backed_up.into_iter().map(restore).collect();
        hide_restored_late_batches(&mut batches).unwrap();
        let views = batches.iter().map(|batch| BatchView::new(batch).unwrap());
        let fetched: Vec<_> = views.map(|view| (view.base_offset().0, view.records_count())).collect();
        assert_eq!(fetched, [(41, 1), (42, 0)]);
    }

    #[test]
    fn retry_has_the_same_producer_and_events() {
        let batch = |id: i64, event: Event| {
            let producer = IdempotentProducer {
                id: ProducerId(id),
                epoch: ProducerEpoch(0),
                base_sequence: ProducerSequence::ZERO,
            };
            stored_batch(BatchBuilder::new(Codec::None).with_producer(producer), &[event])
        };
        let retry = decode_batch(batch(7, event("a", 2)).batch, &BatchLimits::DEFAULT).unwrap();
        let filter = LateFilter { fingerprints: [fingerprint(retry)].into(), ..LateFilter::default() };
        for (id, key, record_count) in [(7, "a", 0), (8, "a", 1), (7, "b", 1)] {
            assert_eq!(split(batch(id, event(key, 1)), &filter), [(40, 1, record_count)]);
        }
    }

    #[test]
    fn full_batch_is_split_to_make_room_for_the_header() {
        let event = Event { value: Some(Bytes::from(vec![0; BATCH_BYTES / 2 - 50])), ..Event::default() };
        let builder = BatchBuilder::new(Codec::None).with_limits(BatchLimits::FOR_STORED_BATCHES);
        let batch = stored_batch(builder, &[event.clone(), event]);
        assert_eq!(split(batch, &LateFilter::default()), [(40, 1, 1), (41, 1, 1)]);
    }
}
