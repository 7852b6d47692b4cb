//! Adds a constant to the schema ids in restored events, so that their schemas can take free ids.
//!
//! The operator chooses the constant, so a repeated restore writes the same bytes. Keys are never changed, because their
//! bytes determine their partition and identity.

use std::collections::BTreeSet;

use bytes::Bytes;
use meridian_batch::{
    BatchBuilder, BatchError, BatchLimits, BatchView, Codec, Event, decode_batch, is_possibly_superseded,
    mark_possibly_superseded,
};
use meridian_schema::framing::{
    KEY_SCHEMA_ID_HEADER, Payload, SchemaId, VALUE_SCHEMA_ID_HEADER, prepend_schema_id,
};

use crate::BackupError;

/// The constant, and the ids of the backup's schemas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SchemaIdShift {
    pub increment: u32,
    pub saved_ids: BTreeSet<u32>,
}

impl SchemaIdShift {
    /// Fails for an event in which an id cannot be changed, or may not be an id.
    pub fn apply(&self, event: &mut Event) -> Result<(), BackupError> {
        let has_header = |name: &str| {
            event
                .headers
                .iter()
                .rfind(|header| header.key == name)
                .is_some_and(|header| header.value.is_some())
        };
        let (has_key_header, has_value_header) =
            (has_header(KEY_SCHEMA_ID_HEADER), has_header(VALUE_SCHEMA_ID_HEADER));
        if !has_key_header
            && let Some((id, _)) = event.key.as_deref().and_then(split_id)
            && self.saved_ids.contains(&id)
        {
            return Err(shift_error(format!(
                "a key starts with schema id {id}, and changing that would make it another key"
            )));
        }
        if !has_value_header {
            self.shift_prefix(&mut event.value)?;
        }
        for header in &mut event.headers {
            if [KEY_SCHEMA_ID_HEADER, VALUE_SCHEMA_ID_HEADER].contains(&header.key.as_str()) {
                self.shift_prefix(&mut header.value)?;
            }
        }
        Ok(())
    }

    fn shift_prefix(&self, data: &mut Option<Bytes>) -> Result<(), BackupError> {
        let Some((id, rest)) = data.as_deref().and_then(split_id) else { return Ok(()) };
        if !self.saved_ids.contains(&id) {
            return Err(shift_error(format!(
                "an event appears to use schema id {id}, which is not in the backup"
            )));
        }
        *data = Some(prepend_schema_id(id.saturating_add(self.increment), rest).into());
        Ok(())
    }

    /// Encodes a batch again, without its producer.
    pub fn apply_to_batch(&self, batch: Bytes) -> Result<Bytes, BackupError> {
        let limits = BatchLimits::FOR_STORED_BATCHES;
        let codec = BatchView::new(&batch).map_err(shift_error)?.codec().unwrap_or(Codec::None);
        let is_marked = is_possibly_superseded(&batch);
        // The builder would apply the size limit before compression.
        let mut builder =
            BatchBuilder::new(codec).with_limits(BatchLimits { max_batch_bytes: usize::MAX, ..limits });
        for mut record in decode_batch(batch, &limits).map_err(shift_error)? {
            self.apply(&mut record.event)?;
            builder.push(&record.event).map_err(shift_error)?;
        }
        let batch = builder.build().map_err(shift_error)?;
        if batch.len() > limits.max_batch_bytes {
            return Err(shift_error(BatchError::TooLarge {
                bytes: batch.len(),
                limit: limits.max_batch_bytes,
            }));
        }
        if is_marked { mark_possibly_superseded(&batch).map_err(shift_error) } else { Ok(batch) }
    }
}

fn split_id(data: &[u8]) -> Option<(u32, &[u8])> {
    match Payload::parse(data, None) {
        Ok(Payload { schema_id: Some(SchemaId::Number(id)), body, .. }) => Some((id, body)),
        _ => None,
    }
}

pub(crate) fn shift_error(reason: impl std::fmt::Display) -> BackupError {
    BackupError::InvalidInput(format!(
        "cannot shift the stream's schema ids: {reason}. Free the original ids, or restore into another cluster"
    ))
}

#[cfg(test)]
mod tests {
    use meridian_batch::Header;

    use super::*;

    #[test]
    fn shifts_values_and_headers_but_rejects_keys_and_unknown_ids() {
        let shift = SchemaIdShift { increment: 100, saved_ids: BTreeSet::from([1]) };
        let shifted = |mut event: Event| shift.apply(&mut event).ok().map(|()| event);
        let framed = |id| Some(Bytes::from(prepend_schema_id(id, b"x")));
        let with_prefix = |id| Event { value: framed(id), ..Event::default() };
        let with_header = |id| Event {
            headers: vec![Header { key: VALUE_SCHEMA_ID_HEADER.into(), value: framed(id) }],
            ..with_prefix(1)
        };
        assert_eq!(shifted(with_prefix(1)), Some(with_prefix(101)));
        assert_eq!(shifted(with_header(1)), Some(with_header(101)));
        assert_eq!(shifted(Event::default()), Some(Event::default()));
        assert_eq!(shifted(with_prefix(2)), None);
        assert_eq!(shifted(Event { key: framed(1), ..Event::default() }), None);
    }
}
