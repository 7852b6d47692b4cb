//! Copies one partition: records the offsets of fetched events in the journal, and then publishes their batches. An
//! event is only ever sent under the number that the journal gives it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::messages::BrokerId;
use meridian_batch::reissue;
use meridian_sdk::{Client, Latest, Reason, SdkError};
use meridian_types::limits::{LARGE_EVENT_BYTES, MESSAGE_BYTES_LABEL};
use meridian_types::{Lane, Offset, StreamId};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::ImportError;
use crate::journal::Journal;
use crate::kafka::{Edge, Kafka, Place, Read};
use crate::notes::{Count, Says};
use crate::offset_map::{KafkaOffset, Step};
use crate::sift::{Fetched, Obstacle, Piece, sift};
use crate::tail::{self, Session, Tail};

/// Problems to skip that would otherwise stop the import.
#[derive(Clone, Copy, Debug, Default)]
pub struct Skips {
    /// Skip events that exceed the stream's size limit.
    pub too_large: bool,
    /// Skip events that Kafka deleted before they were copied.
    pub dropped: bool,
    /// Assume that all events deleted from a stream had been imported, and not published by others.
    pub only_copies: bool,
}

/// The clients and options shared by all partition copiers.
pub(crate) struct Shared {
    pub kafka: Kafka,
    pub client: Client,
    pub journal: Journal,
    pub patience: Duration,
    pub skips: Skips,
    /// Messages that have not been shown to the user yet.
    pub remarks: Mutex<Vec<String>>,
}

impl Shared {
    pub fn remark(&self, text: String) {
        self.remarks.lock().push(text);
    }
}

pub(crate) struct PartitionCopy {
    shared: Arc<Shared>,
    pub place: Place,
    pub topic_id: Uuid,
    pub stream: String,
    pub lane: Lane,
    /// The largest event that the stream accepts.
    event_bytes: usize,
    state: Mutex<State>,
    /// Held while storing, because a partition's old and new leader may both respond. The value is true once this run
    /// has stored a batch.
    turn: tokio::sync::Mutex<bool>,
}

/// The progress of one partition's copy.
#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    pub tail: Tail,
    /// The Kafka offset before which everything is copied.
    pub next: KafkaOffset,
    pub leader: Option<BrokerId>,
    /// The time since which fetching has failed, and the latest error.
    pub trouble: Option<(Instant, String)>,
    /// When `tail` last changed, or `None` while batches that it does not count may be in flight.
    settled: Option<Instant>,
    /// True if the journal may hold an exact count, which must be invalidated before more is stored.
    rests: bool,
    has_ended: bool,
}

impl PartitionCopy {
    /// Creates a copier, and finds out how much of the partition is already copied.
    pub async fn open(
        shared: &Arc<Shared>,
        (place, topic_id): (Place, Uuid),
        (stream, latest): (&str, &Latest),
        event_bytes: usize,
    ) -> Result<Arc<Self>, ImportError> {
        let lane =
            Lane { stream: latest.cursor.stream, partition: place.partition, origin: latest.confirmed };
        let (shared, stream) = (Arc::clone(shared), stream.to_owned());
        let copy = Self {
            shared,
            place,
            topic_id,
            stream,
            lane,
            event_bytes,
            state: Mutex::default(),
            turn: false.into(),
        };
        let noted = copy.count();
        copy.state.lock().rests = noted.is_exact;
        copy.look(latest, noted).await?;
        Ok(Arc::new(copy))
    }

    pub fn state(&self) -> State {
        self.state.lock().clone()
    }

    pub fn follow(&self, leader: Option<BrokerId>) {
        self.state.lock().leader = leader;
    }

    /// Returns whether the journal records the copy's start offset. Events that Kafka deletes after that offset count
    /// as lost.
    pub fn has_begun(&self) -> bool {
        let copied = self.state().tail.copied;
        self.shared.journal.map(self.lane.stream, self.lane.partition, |map| map.offset_of(copied).is_some())
    }

    /// Records the Kafka partition's start offset, even if it has no events.
    pub async fn begin(&self, start: KafkaOffset) -> Result<(), ImportError> {
        let _turn = self.turn.lock().await;
        if self.has_begun() { Ok(()) } else { self.pass(start).await }
    }

    /// Stops storing new batches. Those in flight still complete.
    pub fn end(&self) {
        self.state.lock().has_ended = true;
    }

    /// Records the copied count, if nothing was stored for the duration `after`.
    pub async fn rest(&self, after: Duration) -> Result<(), ImportError> {
        let is_due = |state: &State| {
            let is_noted = self.count() == Count { copied: state.tail.copied, is_exact: true };
            !is_noted && state.settled.is_some_and(|since| since.elapsed() >= after)
        };
        // Only a stopped copier waits for batches in flight.
        let before = self.state();
        if !before.has_ended && !is_due(&before) {
            return Ok(());
        }
        let _turn = self.turn.lock().await;
        let state = self.state();
        if !is_due(&state) {
            return Ok(());
        }
        self.shared.journal.check_own(self.target())?;
        self.state.lock().rests = true;
        let says = Says::Rests { partition: self.lane.partition, copied: state.tail.copied };
        self.shared.journal.note(self.target(), says).await
    }

    fn count(&self) -> Count {
        self.shared.journal.book().count(self.lane.stream, self.lane.partition)
    }

    /// Translates a reader's Kafka offset into a stream offset, capped at the copied end. It is also capped at the
    /// first event of another publisher, so the reader may get duplicates but misses nothing.
    pub fn position(&self, next: KafkaOffset) -> Offset {
        let Tail { copied, mixed_from, .. } = self.state().tail;
        let number =
            self.shared.journal.map(self.lane.stream, self.lane.partition, |map| map.number_at(next));
        Offset(number.min(copied).min(mixed_from.map_or(copied, |from| from.0)))
    }

    /// Handles the result of a fetch from offset `from`. Returns `false` if the partition is temporarily unreadable.
    pub async fn take(&self, from: KafkaOffset, read: Read) -> Result<bool, ImportError> {
        let mut has_stored = self.turn.lock().await;
        let outcome = match read {
            _ if self.state().next != from || self.state().has_ended => Ok(()),
            Read::Given(fetched) => self.store(from, fetched, &mut has_stored).await,
            Read::OutOfRange => self.find_range(from).await,
            Read::Failed(error) => Err(error),
        };
        let mut state = self.state.lock();
        state.trouble = match outcome {
            Ok(()) => None,
            Err(ImportError::Unreachable(why)) => {
                Some((state.trouble.as_ref().map_or_else(Instant::now, |(since, _)| *since), why))
            }
            Err(error) => return Err(error),
        };
        Ok(state.trouble.is_none())
    }

    fn target(&self) -> (&str, StreamId) {
        (&self.stream, self.lane.stream)
    }

    /// Resumes after the events that the stream already has.
    async fn look(&self, latest: &Latest, noted: Count) -> Result<(), ImportError> {
        let Shared { client, journal, patience, skips, .. } = &*self.shared;
        let known = (noted, skips.only_copies);
        let tail = tail::read(client, &self.stream, self.lane.partition, latest, known, *patience).await?;
        let next = journal.map(self.lane.stream, self.lane.partition, |map| map.offset_of(tail.copied));
        if next.is_none() && tail.copied > 0 {
            let why =
                format!("stream {} contains events that were not imported from {}", self.stream, self.place);
            return Err(ImportError::Input(why));
        }
        let mut state = self.state.lock();
        (state.tail, state.next) = (tail, next.unwrap_or_default());
        state.settled = Some(Instant::now());
        Ok(())
    }

    async fn store(
        &self,
        from: KafkaOffset,
        fetched: Fetched,
        has_stored: &mut bool,
    ) -> Result<(), ImportError> {
        let sifted = sift(fetched, from, self.event_bytes, self.shared.skips.too_large);
        for offset in &sifted.left_out {
            self.shared
                .remark(format!("skipped an event that is too large: offset {} in {}", offset.0, self.place));
        }
        if sifted.pieces.is_empty() && sifted.next != from {
            self.pass(sifted.next).await?;
        }
        let mut rest = &sifted.pieces[..];
        while !rest.is_empty() {
            // Send the first batch alone, so that it is stored entirely or not at all if the previous run had batches
            // in flight.
            let now;
            (now, rest) =
                rest.split_at(rest.len().min(if *has_stored { Client::BATCHES_AT_ONCE } else { 1 }));
            let next = rest.first().and_then(|piece| piece.steps.first()).map_or(sifted.next, |step| step.1);
            if !self.send(now, next, *has_stored).await? {
                return Ok(());
            }
            *has_stored = true;
        }
        sifted.obstacle.map_or(Ok(()), |obstacle| Err(self.explain(&obstacle, sifted.next)))
    }

    /// Advances to a later Kafka offset. The skip is recorded, or a later run would report lost events once Kafka
    /// deletes the range.
    async fn pass(&self, next: KafkaOffset) -> Result<(), ImportError> {
        let copied = self.state().tail.copied;
        self.note(vec![Step(copied, next)], copied).await?;
        self.state.lock().next = next;
        Ok(())
    }

    /// Records offset runs in the journal. Returns `false` if they were already recorded.
    async fn note(&self, steps: Vec<Step>, last: u64) -> Result<bool, ImportError> {
        let (journal, partition) = (&self.shared.journal, self.lane.partition);
        journal.check_own(self.target())?;
        if journal.map(self.lane.stream, partition, |map| map.agrees(&steps, last)) {
            return Ok(false);
        }
        journal.note(self.target(), Says::Offsets { partition, steps }).await.map(|()| true)
    }

    /// Publishes batches, after which reading continues at `next`. Returns `false` if another run stored them first, in
    /// which case the copy resumes after its events.
    async fn send(&self, pieces: &[Piece], next: KafkaOffset, has_stored: bool) -> Result<bool, ImportError> {
        let Shared { client, journal, .. } = &*self.shared;
        let Tail { copied, mut session, mut mixed_from } = self.state().tail;
        let (mut steps, mut numbers, mut end) = (Vec::new(), Vec::new(), copied);
        for piece in pieces {
            piece.steps.iter().for_each(|step| Step(end + step.0, step.1).add_to(&mut steps));
            numbers.push(end);
            end += u64::from(piece.events);
        }
        Step(end, next).add_to(&mut steps);
        if self.state().rests {
            journal.note(self.target(), Says::Stores { partition: self.lane.partition }).await?;
            self.state.lock().rests = false;
        }
        let has_noted = self.note(steps, end).await?;
        // The count is exact, because anything stored from now on is too recent to have been deleted.
        let known = Count { copied, is_exact: true };
        if session.producer(end).is_none() {
            session = Session(copied);
        }
        let stored = loop {
            let batches =
                pieces.iter().zip(&numbers).map(|(of, number)| reissue(&of.batch, session.producer(*number)));
            let batches: Vec<Bytes> =
                batches.collect::<Result<_, _>>().map_err(|error| self.explain(&error.into(), next))?;
            self.state.lock().settled = None;
            let refused = match client.publish_batches(self.target(), self.lane.partition, &batches).await {
                Ok(stored) if has_stored || stored.iter().all(|batch| !batch.was_there) => break stored,
                Ok(_) => None,
                Err(SdkError::Refused(error))
                    if matches!(error.reason, Reason::OutOfSequence | Reason::ProducerExpired) =>
                {
                    Some(error)
                }
                Err(error) => return Err(error.into()),
            };
            journal.refresh().await?;
            journal.check_own(self.target())?;
            let latest = client.latest(&self.stream).await?;
            self.look(&latest, known).await?;
            match refused {
                // The producer was idle for so long that the cluster has forgotten it.
                Some(error) if self.state().tail.copied == copied => match error.reason {
                    Reason::ProducerExpired if session != Session(copied) => session = Session(copied),
                    _ => return Err(SdkError::Refused(error).into()),
                },
                _ if has_noted && !has_stored => {
                    journal.note(self.target(), Says::Undo { partition: self.lane.partition }).await?;
                    return self.look(&latest, known).await.map(|()| false);
                }
                _ => return Ok(false),
            }
        };
        for (batch, number) in stored.iter().zip(numbers) {
            if batch.lane != self.lane {
                let why = format!(
                    "the destination region was restored during the import; delete stream {} and import \
                     the topic again",
                    self.stream
                );
                return Err(ImportError::Refused(why));
            }
            if batch.first.0 != number && mixed_from.is_none() {
                mixed_from = Some(Offset(number));
                self.shared.remark(format!(
                    "other clients are publishing to stream {} while {} still receives events. Order \
                     between the two sources is not preserved. If you switch a group to Meridian from \
                     now on, the group will receive some events twice",
                    self.stream, self.place
                ));
            }
        }
        let mut state = self.state.lock();
        (state.tail, state.next) = (Tail { copied: end, session, mixed_from }, next);
        state.settled = Some(Instant::now());
        Ok(true)
    }

    /// Handles an out-of-range offset by checking whether Kafka deleted or lost events.
    async fn find_range(&self, from: KafkaOffset) -> Result<(), ImportError> {
        let (State { leader, .. }, place) = (self.state(), &self.place);
        let asked = [(place.clone(), leader)];
        let start = self.shared.kafka.edges(&asked, Edge::Start).await?[place];
        if from < start {
            if self.has_begun() {
                let lost = format!(
                    "Kafka deleted offsets {} to {} of {place} before they were copied",
                    from.0,
                    start.0 - 1
                );
                if !self.shared.skips.dropped {
                    return Err(ImportError::Refused(format!(
                        "{lost}. Increase the topic's retention, then add --skip-dropped to continue \
                         without the deleted events"
                    )));
                }
                self.shared.remark(lost);
            }
            return self.pass(start).await;
        }
        let end = self.shared.kafka.edges(&asked, Edge::End).await?[place];
        if end < from {
            return Err(ImportError::Refused(format!(
                "{place} ends at offset {}, but the import has already reached offset {}. Either the \
                 topic was recreated, or Kafka has lost events. Delete stream {} and import the topic \
                 again",
                end.0, from.0, self.stream
            )));
        }
        Err(ImportError::Unreachable(format!(
            "Kafka is temporarily unable to return offset {} of {place}",
            from.0
        )))
    }

    fn explain(&self, obstacle: &Obstacle, at: KafkaOffset) -> ImportError {
        let at = format!("offset {} in {}", at.0, self.place);
        match obstacle {
            Obstacle::TooLarge { bytes, headers } => {
                let (stream, most) = (&self.stream, self.event_bytes);
                let allow = match (most + 1..=LARGE_EVENT_BYTES).contains(bytes) {
                    true => format!(
                        ", or raise the limit with `meridian stream update {stream} --label \
                         {MESSAGE_BYTES_LABEL}={LARGE_EVENT_BYTES}`"
                    ),
                    false => String::new(),
                };
                ImportError::Input(format!(
                    "the event at {at} has {bytes} bytes and {headers} headers, but stream {stream} \
                     accepts at most {most} bytes and {} headers. All earlier events were copied; skip \
                     such events with --skip-too-large{allow}",
                    meridian_batch::Limits::DEFAULT.event_headers
                ))
            }
            Obstacle::OldFormat => ImportError::Input(format!(
                "the events at {at} use a message format older than Kafka 0.11: copy this topic with \
                 MirrorMaker 2"
            )),
            Obstacle::Damaged(error) => {
                ImportError::Refused(format!("cannot decode the Kafka batch at {at}: {error}"))
            }
        }
    }
}
