//! Delivers records to one receiver and advances the sink's position once each is accepted, skipped or set aside.

use meridian_rating::Day;
use meridian_types::{Clock as _, SystemClock};

use crate::config::Sink;
use crate::error::SinkError;
use crate::position::Position;
use crate::receiver::Receiver;
use crate::record::Record;
use crate::refused::{Refusal, Refused};
use crate::retry::{News, Retry};
use crate::verdict::{Fit, NotTaken};

/// How long after its day usage without an organisation is kept. An organisation that gets the tenant on that day pays for the whole
/// day, and that fact can arrive late from a region that was cut off.
const UNASSIGNED_RETENTION_MS: u64 = 7 * 86_400_000;

/// The reason that a round ended early.
pub(crate) enum Stop {
    /// The usage stream is temporarily unreadable.
    Source(SinkError),
    /// The sink's position changed, so the ledger must be rebuilt.
    Moved,
    /// The sink cannot continue.
    End(SinkError),
}

pub(crate) struct Carrier<'a> {
    pub sink: &'a Sink,
    pub receiver: Receiver,
    pub retry: Retry<'a>,
    pub position: Position,
    /// Usage held back until its tenant has an organisation.
    pub unassigned: Refused,
}

impl Carrier<'_> {
    /// Decides whether to send a record, based on the sink's settings and the receiver.
    pub fn fit(&self, record: &Record) -> Fit {
        let is_of_other_meter =
            record.usage().is_some_and(|usage| !self.sink.meters.contains(&usage.used.meter));
        if record.time() < self.sink.since || is_of_other_meter {
            return Fit::NotItsOwn;
        }
        let now = SystemClock.now();
        match self.receiver.fit(record, now) {
            Fit::Unassigned
                if now.0.saturating_sub(Day::of(record.time()).end().0) > UNASSIGNED_RETENTION_MS =>
            {
                Fit::NotItsOwn
            }
            fit => fit,
        }
    }

    pub async fn carry(
        &mut self,
        cluster: &str,
        records: Vec<(Record, Fit)>,
        to: Position,
        refused: &Refused,
    ) -> Result<(), Stop> {
        let (mut fitting, mut unfit, mut refusals) = (Vec::new(), Vec::new(), Vec::new());
        let (mut sent, mut passed_over, mut unassigned) = (0, 0, Vec::new());
        let refusal = |record: &Record, why| Refusal { id: record.id.clone(), why, entry: record.entry() };
        for (record, fit) in records {
            match fit {
                Fit::Yes => fitting.push(record),
                Fit::NotItsOwn => passed_over += 1,
                Fit::Unassigned => {
                    unassigned.push(refusal(&record, "its tenant has no organisation".to_owned()))
                }
                Fit::No(why) => unfit.push(refusal(&record, why)),
            }
        }
        // Bisect a rejected batch to find the offending records. The new position is sent with the last part.
        let mut parts = vec![&fitting[..]];
        while let Some(part) = parts.pop() {
            if parts.is_empty() {
                self.set_aside(&mut refusals, refused)?;
            }
            let position = if parts.is_empty() { &to } else { &self.position };
            match (self.receiver.send(cluster, part, &self.position, position).await, part) {
                (Ok(()), []) => {}
                (Ok(()), _) => {
                    sent += part.len() as u64;
                    self.retry.succeeded().map_err(Stop::End)?;
                }
                (Err(NotTaken::Later { why, after }), _) => {
                    self.retry.failed(SinkError::GivenUp(why), after).await.map_err(Stop::End)?;
                    parts.push(part);
                }
                (Err(NotTaken::Refused(why)), []) => return Err(Stop::End(SinkError::GivenUp(why))),
                (Err(NotTaken::Refused(why)), [record]) => {
                    refusals.push(refusal(record, why));
                    if parts.is_empty() {
                        parts.push(&[]);
                    }
                }
                (Err(NotTaken::Refused(_)), _) => {
                    let (first, second) = part.split_at(part.len() / 2);
                    parts.extend([second, first]);
                }
                (Err(NotTaken::Elsewhere(position)), _) => {
                    let note = "the database and the state file record different export positions; resuming from \
                     the position in the database";
                    self.retry.tell(News::Note(note.to_owned()));
                    self.arrive(position, 0, 0)?;
                    return Err(Stop::Moved);
                }
            }
        }
        // Store these only after the rest is accepted, or every run that gives up before then would add them again.
        self.set_aside(&mut unfit, refused)?;
        self.unassigned.add(&unassigned).map_err(Stop::End)?;
        self.arrive(to, sent, passed_over)
    }

    fn set_aside(&self, refusals: &mut Vec<Refusal>, refused: &Refused) -> Result<(), Stop> {
        refused.add(refusals).map_err(Stop::End)?;
        let records = refusals.len();
        if let Some(Refusal { id, why, .. }) = refusals.drain(..).next() {
            self.retry.tell(News::SetAside { records, first: id, why });
        }
        Ok(())
    }

    fn arrive(&mut self, position: Position, sent: u64, passed_over: u64) -> Result<(), Stop> {
        let written = self.retry.state.change(&self.sink.name, |state| {
            state.position = position.clone();
            state.sent = state.sent.saturating_add(sent);
            state.passed_over = state.passed_over.saturating_add(passed_over);
        });
        self.position = position;
        written.map_err(Stop::End)
    }
}
