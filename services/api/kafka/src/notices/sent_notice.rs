//! Decides when a connection needs the notice of a stalled or skipped transaction again.
//!
//! A client prefetches. When it pauses, seeks or rebalances, it discards what the application has not yet received, errors
//! included, and fetches from an earlier offset. The notice is therefore due again after such a rewind. Each rewind must end
//! at a later offset than the previous one, or an application that rewinds on any error would never get past it.

use meridian_types::Offset;

#[derive(Debug, Default)]
pub(crate) struct SentNotice {
    sent_at: Offset,
    last_fetch_offset: Offset,
    rewound_to: Option<Offset>,
    is_due: bool,
}

impl SentNotice {
    pub fn record_sent(&mut self, fetch_offset: Offset) {
        (self.sent_at, self.last_fetch_offset) = (fetch_offset, fetch_offset);
    }

    pub fn record_fetch(&mut self, offset: Offset) {
        if offset < self.last_fetch_offset && offset <= self.sent_at && Some(offset) > self.rewound_to {
            (self.rewound_to, self.is_due) = (Some(offset), true);
        }
        self.last_fetch_offset = offset;
    }

    /// Returns whether the client may have discarded the notice since the last call.
    pub fn take_due(&mut self) -> bool {
        std::mem::take(&mut self.is_due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notice_is_due_after_each_rewind_that_shows_progress() {
        let mut notice = SentNotice::default();
        notice.record_sent(Offset(5));
        let mut is_due_after = |fetch_offsets: &[u64]| {
            fetch_offsets.iter().for_each(|offset| notice.record_fetch(Offset(*offset)));
            notice.take_due()
        };
        assert!(!is_due_after(&[5, 5, 9]), "a retry is no rewind");
        assert!(!is_due_after(&[6, 9]), "the application was past the notice");
        assert!(is_due_after(&[2, 5]));
        assert!(!is_due_after(&[9, 2, 5]), "the application rewinds on every error");
        assert!(is_due_after(&[9, 5]));
        assert!(!is_due_after(&[9, 5]));
    }
}
