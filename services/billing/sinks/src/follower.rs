//! Follows `system/usage` for one sink, in rounds. Each round reads up to where the stream ended when the round
//! started.
//!
//! Each sink has its own ledger, which pauses while its receiver is down, so the backlog exists only in the stream.

use std::collections::BTreeSet;

use meridian_ledger::Books;
use meridian_rating::Day;
use meridian_types::{Clock as _, Offset, Origin, SystemClock};
use tokio::time::sleep;

use crate::carrier::{Carrier, Stop};
use crate::error::SinkError;
use crate::names::Names;
use crate::position::{LanePosition, Mending, Position};
use crate::record::{Entry, Record, Used};
use crate::refused::{Refusal, Refused};
use crate::restore;
use crate::retry::News;
use crate::source::{Held, Source, part};
use crate::verdict::Fit;

/// The maximum number of records processed between position writes, including those that need no request.
const STEP: usize = 1000;

pub(crate) struct Follower<'a, S> {
    source: &'a S,
    carrier: Carrier<'a>,
    names: Names,
    /// Never ahead of the position. Frames before the position are applied without being sent.
    books: Books,
    refused: Refused,
    has_tried_refused: bool,
    /// The number of organisation versions, and the day, at which unassigned usage was last tried.
    tried_unassigned: Option<(usize, Day)>,
    /// The lanes already reported as shorter than the position.
    short: BTreeSet<Origin>,
}

impl<'a, S: Source> Follower<'a, S> {
    pub fn new(source: &'a S, carrier: Carrier<'a>) -> Self {
        let refused = Refused::of(carrier.retry.state.path(), &carrier.sink.name);
        let (names, books, short) = Default::default();
        Self {
            source,
            carrier,
            names,
            books,
            refused,
            has_tried_refused: false,
            tried_unassigned: None,
            short,
        }
    }

    pub async fn follow(mut self) -> Result<(), SinkError> {
        let pace = self.carrier.retry.pace;
        loop {
            match Box::pin(self.round()).await {
                Ok(()) if pace.once.is_some() => return Ok(()),
                Ok(()) => sleep(pace.look_every).await,
                Err(Stop::Source(error)) => self.carrier.retry.failed(error, None).await?,
                Err(Stop::Moved) => self.books = Books::default(),
                Err(Stop::End(error)) => return Err(error),
            }
        }
    }

    async fn round(&mut self) -> Result<(), Stop> {
        let held = self.look().await?;
        // An empty delivery lets a receiver that stores the position report a different one, before any frames are
        // applied needlessly.
        self.carrier.carry(&held.cluster, Vec::new(), self.carrier.position.clone(), &self.refused).await?;
        if !self.has_tried_refused {
            self.try_refused(&held).await?;
            self.has_tried_refused = true;
        }
        Box::pin(self.try_unassigned(&held)).await?;
        // Finish this before any lane advances, because its adjustments are computed from the position.
        if let Some(mending) = self.carrier.position.mending {
            self.mend(&held, mending).await?;
        }
        self.note_short_lanes(&held);
        for (&origin, &end) in &held.ends {
            let position = &self.carrier.position;
            let end = if position.has_left(origin) { end.min(position.lane(origin).next) } else { end };
            self.follow_lane(&held, origin, end).await?;
        }
        for (&origin, &until) in &held.ends {
            if self.carrier.position.lane(origin).next < until {
                self.mend(&held, Mending { origin, until, done: 0 }).await?;
            }
        }
        let done = self.carrier.position.invoices;
        let invoices = self.names.facts().invoices().iter().skip(done);
        let entries: Vec<Entry> = invoices.map(|invoice| Entry::Invoice(invoice.number.clone())).collect();
        self.send(&held, &entries, None, |position, through| position.invoices = done + through).await?;
        let through = self.books.sealed_through();
        let retry = &mut self.carrier.retry;
        retry
            .state
            .change(retry.sink, |state| state.through = state.through.max(through))
            .map_err(Stop::End)?;
        retry.succeeded().map_err(Stop::End)
    }

    async fn look(&mut self) -> Result<Held, Stop> {
        let held = self.source.held().await.map_err(Stop::Source)?;
        self.carrier.retry.state.claim(&held.cluster).map_err(Stop::End)?;
        self.names.catch_up(self.source, &held).await.map_err(Stop::Source)?;
        Ok(held)
    }

    async fn follow_lane(&mut self, held: &Held, origin: Origin, end: Offset) -> Result<(), Stop> {
        while self.books.next(origin) < end {
            let frames = part(self.source, held, origin, self.books.next(origin), end).await;
            for (offset, value) in frames.map_err(Stop::Source)? {
                let at = self.carrier.position.lane(origin);
                let mut entries = Vec::new();
                let applied = if offset < at.next {
                    self.books.apply(origin, offset, &value)
                } else {
                    let mut note = |booked| entries.extend(Used::of(booked).map(Entry::Used));
                    self.books.apply_watched(origin, offset, &value, &mut note)
                };
                if applied.is_err() {
                    // A short lane has grown back. Its frames were already sent, but the ledger must be rebuilt to
                    // apply them in order.
                    return Err(Stop::Moved);
                }
                let done = if offset == at.next { at.done.min(entries.len()) } else { 0 };
                let lane = |through| match done + through {
                    all if all == entries.len() => LanePosition { origin, next: offset.plus(1), done: 0 },
                    done => LanePosition { origin, next: offset, done },
                };
                let rest = &entries[done..];
                if let Err(stop) =
                    self.send(held, rest, None, |position, through| position.set(lane(through))).await
                {
                    // The ledger includes a frame that was not fully delivered, so rebuild it.
                    self.books = Books::default();
                    return Err(stop);
                }
            }
        }
        if self.carrier.position.lane(origin).next < end {
            let mut to = self.carrier.position.clone();
            to.set(LanePosition { origin, next: end, done: 0 });
            self.carrier.carry(&held.cluster, Vec::new(), to, &self.refused).await?;
        }
        Ok(())
    }

    async fn mend(&mut self, held: &Held, mending: Mending) -> Result<(), Stop> {
        let Mending { origin, until, done } = mending;
        let used = restore::adjustments(self.source, held, &self.carrier.position, mending).await;
        let entries: Vec<Entry> =
            used.map_err(Stop::Source)?.into_iter().skip(done).map(Entry::Used).collect();
        let mut to = self.carrier.position.clone();
        to.mending = Some(mending);
        self.carrier.carry(&held.cluster, Vec::new(), to, &self.refused).await?;
        let moved = |position: &mut Position, through| {
            position.mending = Some(Mending { done: done + through, ..mending })
        };
        self.send(held, &entries, None, moved).await?;
        let mut to = self.carrier.position.clone();
        to.mending = None;
        to.set(LanePosition { origin, next: until, done: 0 });
        self.carrier.carry(&held.cluster, Vec::new(), to, &self.refused).await?;
        Err(Stop::Moved)
    }

    async fn try_refused(&mut self, held: &Held) -> Result<(), Stop> {
        let replacement = self.refused.replacement().map_err(Stop::End)?;
        let refusals = self.refused.read().map_err(Stop::End)?;
        self.send_again(held, refusals, Some(&replacement)).await?;
        self.refused.replace_by(&replacement).map_err(Stop::End)
    }

    /// Sends the waiting usage of tenants that have joined an organisation, and drops what has expired.
    async fn try_unassigned(&mut self, held: &Held) -> Result<(), Stop> {
        let versions: usize =
            self.names.facts().organisations().map(|history| history.versions().len()).sum();
        let attempt = Some((versions, Day::of(SystemClock.now())));
        if self.tried_unassigned == attempt {
            return Ok(());
        }
        let waiting = self.carrier.unassigned.read().map_err(Stop::End)?;
        let replacement = self.carrier.unassigned.replacement().map_err(Stop::End)?;
        let file = std::mem::replace(&mut self.carrier.unassigned, replacement);
        let sent = self.send_again(held, waiting, None).await;
        let replacement = std::mem::replace(&mut self.carrier.unassigned, file);
        sent?;
        self.carrier.unassigned.replace_by(&replacement).map_err(Stop::End)?;
        self.tried_unassigned = attempt;
        Ok(())
    }

    async fn send_again(
        &mut self,
        held: &Held,
        kept: impl Iterator<Item = Result<Refusal, SinkError>>,
        refused: Option<&Refused>,
    ) -> Result<(), Stop> {
        let mut kept = kept.peekable();
        while kept.peek().is_some() {
            let entries: Result<Vec<Entry>, _> =
                kept.by_ref().take(STEP).map(|refusal| refusal.map(|it| it.entry)).collect();
            self.send(held, &entries.map_err(Stop::End)?, refused, |_, _| {}).await?;
        }
        Ok(())
    }

    /// Sends entries in batches. `advance` updates the position for the number of entries sent so far.
    async fn send(
        &mut self,
        held: &Held,
        entries: &[Entry],
        refused: Option<&Refused>,
        moved: impl Fn(&mut Position, usize),
    ) -> Result<(), Stop> {
        let (mut records, mut fitting) = (Vec::new(), 0);
        for (through, entry) in (1..).zip(entries) {
            let record = self.record(held, entry).await?;
            let fit = self.carrier.fit(&record);
            fitting += usize::from(fit == Fit::Yes);
            records.push((record, fit));
            if fitting == self.carrier.receiver.batch() || records.len() == STEP || through == entries.len() {
                let mut to = self.carrier.position.clone();
                moved(&mut to, through);
                let refused = refused.unwrap_or(&self.refused);
                self.carrier.carry(&held.cluster, std::mem::take(&mut records), to, refused).await?;
                fitting = 0;
            }
        }
        Ok(())
    }

    /// Builds the record for an entry, waiting until the facts that name it have arrived.
    async fn record(&mut self, held: &Held, entry: &Entry) -> Result<Record, Stop> {
        let mut error = None;
        loop {
            if let Some(record) = Record::of(entry, &held.cluster, self.names.facts()) {
                return Ok(record);
            }
            if let Some(error) = error {
                self.carrier.retry.failed(error, None).await.map_err(Stop::End)?;
            }
            error = Some(match self.look().await {
                Ok(_) => SinkError::Lacking(
                    "cannot export usage: this region has not received the name of a tenant or region \
                     that appears in the usage; check `meridian lag`"
                        .to_owned(),
                ),
                Err(Stop::Source(error)) => error,
                Err(stop) => return Err(stop),
            });
        }
    }

    fn note_short_lanes(&mut self, held: &Held) {
        for lane in self.carrier.position.lanes() {
            let (origin, end) = (lane.origin, held.end(lane.origin));
            if end < lane.next && self.short.insert(origin) {
                self.carrier.retry.tell(News::Note(format!(
                    "the sink has already processed {} usage frames from origin {origin}, but this \
                     region stores only {end}. If the missing frames were lost in a restore, compare the \
                     receiver's totals for that period with `meridian usage`",
                    lane.next
                )));
            }
        }
    }
}
