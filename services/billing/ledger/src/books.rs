//! The fold of system/usage. Each region's lanes are folded by themselves and by ids, so the books are a function of their cut.

use std::collections::{BTreeMap, BTreeSet};

use meridian_rating::{Counted, Meter, Month};
use meridian_types::{Offset, Origin, RegionId, StreamId, TenantId, Timestamp};
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Message as _, v1};

use crate::booked::{Booked, FrameAt, Watcher};
use crate::facts::Facts;
use crate::region::Region;

/// An incarnation's lane has grown after the next was begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "usage frames from origin {origin} arrived after frames from origin {later}: replay the frames in \
 ascending order of origin"
)]
pub struct OutOfOrder {
    /// The lane that has grown.
    pub origin: Origin,
    /// The one that was begun.
    pub later: Origin,
}

/// What a tenant has used of a meter in a region, on each day of a month.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DailyUsage {
    /// Where.
    pub region: RegionId,
    /// What.
    pub meter: Meter,
    /// By [`Day::index`](meridian_rating::Day::index).
    pub days: [Counted; 31],
}

/// A part of what a tenant has used in a month.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DetailedUsage<'a> {
    /// Where.
    pub region: RegionId,
    /// `None`: it is of no stream, or the month is too long ago.
    pub stream: Option<StreamId>,
    /// `None`: it is nobody's.
    pub principal: Option<&'a str>,
    /// What.
    pub meter: Meter,
    /// How much: above 0.
    pub counted: Counted,
}

/// What a beginning of system/usage adds up to. Usage includes that of windows that are open.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Books {
    next: BTreeMap<Origin, Offset>,
    facts: Facts,
    pub(crate) regions: BTreeMap<RegionId, Region>,
}

impl Books {
    /// Folds an event in. An offset that the books have changes nothing; a value that they cannot read is a difference.
    ///
    /// # Errors
    /// [`OutOfOrder`], and the books are as they were.
    pub fn apply(&mut self, origin: Origin, offset: Offset, value: &[u8]) -> Result<(), OutOfOrder> {
        self.fold(FrameAt { origin, offset }, value, &mut Watcher(None))
    }

    /// As [`Books::apply`], and tells what the frame does.
    ///
    /// # Errors
    /// [`OutOfOrder`], and nothing was told.
    pub fn apply_watched(
        &mut self,
        origin: Origin,
        offset: Offset,
        value: &[u8],
        watcher: &mut dyn FnMut(Booked),
    ) -> Result<(), OutOfOrder> {
        self.fold(FrameAt { origin, offset }, value, &mut Watcher(Some(watcher)))
    }

    fn fold(&mut self, at: FrameAt, value: &[u8], watcher: &mut Watcher<'_>) -> Result<(), OutOfOrder> {
        let FrameAt { origin, offset } = at;
        if offset < self.next(origin) {
            return Ok(());
        }
        let region = self.regions.entry(origin.region).or_default();
        if origin.is_past(region.last.origin) {
            return Err(OutOfOrder { origin, later: region.last.origin });
        }
        self.next.insert(origin, Offset(offset.0.saturating_add(1)));
        region.go_on_to(at);
        match v1::UsageFrame::decode(value).ok().and_then(|frame| frame.frame) {
            Some(Frame::Facts(frame)) => {
                let known = self.facts.invoices().len();
                frame.facts.into_iter().for_each(|fact| self.facts.add(fact));
                for invoice in &self.facts.invoices()[known..] {
                    watcher.tell(|| Booked::Invoice(invoice.clone()));
                }
            }
            Some(Frame::Counts(counts)) => region.counts(counts, value.len(), watcher),
            Some(Frame::Readings(readings)) => region.readings(readings, value.len(), watcher),
            Some(Frame::Lives(lives)) => region.lives(&lives, watcher),
            Some(Frame::Seal(seal)) => region.seal(&seal, watcher),
            None => region.unreadable(),
        }
        Ok(())
    }

    /// Tells, as [`Booked::Added`], the storage and streams of windows that are open: they grow with time, and no frame has added them yet.
    pub fn accruing(&self, watcher: &mut dyn FnMut(Booked)) {
        for region in self.regions.values() {
            region.accruing(watcher);
        }
    }

    /// How much has been folded.
    pub fn cut(&self) -> v1::UsageCut {
        let lane = |(origin, end): (&Origin, &Offset)| v1::UsageCutLane {
            origin: Some((*origin).into()),
            end: end.0,
        };
        v1::UsageCut { lanes: self.next.iter().map(lane).collect() }
    }

    /// The first offset of a lane that has not been folded.
    pub fn next(&self, origin: Origin) -> Offset {
        self.next.get(&origin).copied().unwrap_or_default()
    }

    /// What the catalog has decided.
    pub fn facts(&self) -> &Facts {
        &self.facts
    }

    /// The region's windows that end by then are sealed. 0: none is.
    pub fn watermark(&self, region: RegionId) -> Timestamp {
        self.regions.get(&region).map(Region::watermark).unwrap_or_default()
    }

    /// The lowest watermark of all regions, also of one that has no nodes any more: facts do not tell of nodes.
    pub fn sealed_through(&self) -> Timestamp {
        let regions = self.facts.regions().map(|(id, _)| id).chain(self.regions.keys().copied());
        regions.map(|region| self.watermark(region)).min().unwrap_or_default()
    }

    /// Every tenant that has ever used something.
    pub fn tenants(&self) -> BTreeSet<TenantId> {
        self.regions.values().flat_map(|region| region.accounts.tenants()).collect()
    }

    /// A tenant's month, by region and meter. What is 0 on all days is left out.
    pub fn days(&self, tenant: TenantId, month: Month) -> Vec<DailyUsage> {
        let mut rows = Vec::new();
        for (&region, books) in &self.regions {
            let used = books.accounts.month(tenant, month, books.horizon()).into_iter().flatten();
            let used =
                Meter::ALL.into_iter().zip(used).filter(|(_, days)| days.iter().any(|counted| *counted > 0));
            rows.extend(used.map(|(meter, days)| DailyUsage { region, meter, days }));
        }
        rows
    }

    /// The same month by region, stream, principal and meter. It has the same sums.
    pub fn detail(&self, tenant: TenantId, month: Month) -> Vec<DetailedUsage<'_>> {
        let mut rows = Vec::new();
        for (&region, books) in &self.regions {
            let mut row = |stream, principal, meter, counted| {
                if counted > 0 {
                    rows.push(DetailedUsage { region, stream, principal, meter, counted });
                }
            };
            if books.streams.has_detail(month) {
                books.streams.month(tenant, month, books.horizon(), &mut row);
            } else {
                let used = books.accounts.month(tenant, month, books.horizon()).into_iter().flatten();
                for (meter, days) in Meter::ALL.into_iter().zip(used) {
                    row(None, None, meter, days.iter().sum());
                }
            }
        }
        rows
    }

    /// What the region keeps of a tenant's streams, by its last readings.
    pub fn stored_bytes(&self, tenant: TenantId, region: RegionId) -> u64 {
        self.regions.get(&region).map_or(0, |region| region.accounts.stored_bytes(tenant))
    }

    /// What all regions have fetched of a tenant's streams in a month.
    pub fn transferred(&self, tenant: TenantId, month: Month) -> Counted {
        self.regions.values().map(|region| region.accounts.transferred(tenant, month)).sum()
    }
}
