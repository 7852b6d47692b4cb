//! Stores the settings of the links between regions: bandwidth limit, compression and pause.

use meridian_types::{RegionId, Timestamp};
use meridian_wire::v1;
use rpds::RedBlackTreeMapSync;

use super::error::{CatalogError, malformed_error};
use super::fields::field_to_u16;

/// Lowest bandwidth limit of a link, in bytes per second.
const MIN_LINK_BYTES_PER_SECOND: u64 = 1024;

/// A period in which a link mirrors no events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkPause {
    /// `None` if the link stays paused until it is resumed.
    pub until: Option<Timestamp>,
}

/// The settings of the link from one region to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkSettings {
    /// Bandwidth limit, measured on the wire, for all nodes of the destination region together.
    pub max_bytes_per_second: Option<u64>,
    pub is_compression_enabled: bool,
    /// The last pause, which may have ended: see [`Self::is_paused`].
    pub pause: Option<LinkPause>,
}

impl LinkSettings {
    pub fn is_paused(&self, now: Timestamp) -> bool {
        self.pause.is_some_and(|pause| pause.until.is_none_or(|until| now < until))
    }

    /// Returns the settings after `update`. Its unset fields keep their values.
    ///
    /// # Errors
    /// Fails if a value is out of range or the fields contradict each other.
    pub fn with_update(mut self, update: &v1::LinkUpdate, now: Timestamp) -> Result<Self, CatalogError> {
        match (update.max_bytes_per_second, update.remove_limit) {
            (Some(_), true) => {
                return Err(malformed_error("cannot both set and remove a link's bandwidth limit"));
            }
            (Some(limit), false) if limit < MIN_LINK_BYTES_PER_SECOND => {
                return Err(malformed_error(format!(
                    "invalid bandwidth limit of {limit} bytes per second: the minimum is {MIN_LINK_BYTES_PER_SECOND}; to stop \
                     mirroring, pause the link"
                )));
            }
            (None, false) => {}
            (limit, _) => self.max_bytes_per_second = limit,
        }
        self.is_compression_enabled = update.compression.unwrap_or(self.is_compression_enabled);
        match (update.paused, update.paused_until_ms.map(Timestamp)) {
            (Some(true), Some(until)) if until <= now => {
                return Err(malformed_error("the end of the pause is in the past; choose a later time"));
            }
            (Some(true), until) => self.pause = Some(LinkPause { until }),
            (_, Some(_)) => return Err(malformed_error("`paused_until_ms` requires `paused` to be true")),
            (Some(false), None) => self.pause = None,
            (None, None) => {}
        }
        Ok(self)
    }
}

/// A partial update of one link, so that operators who change different settings do not undo each other's work.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct UpdateLink {
    pub from_region: RegionId,
    pub to_region: RegionId,
    pub update: v1::LinkUpdate,
}

impl From<&UpdateLink> for v1::CatalogLink {
    fn from(change: &UpdateLink) -> Self {
        Self {
            origin: change.from_region.0.into(),
            region: change.to_region.0.into(),
            update: Some(change.update),
        }
    }
}

impl TryFrom<v1::CatalogLink> for UpdateLink {
    type Error = CatalogError;

    fn try_from(wire: v1::CatalogLink) -> Result<Self, CatalogError> {
        Ok(Self {
            from_region: RegionId(field_to_u16("origin", wire.origin)?),
            to_region: RegionId(field_to_u16("region", wire.region)?),
            update: wire.update.unwrap_or_default(),
        })
    }
}

/// The settings of all links, by source and destination. A link with the default settings has no entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LinkSettingsTable(RedBlackTreeMapSync<(RegionId, RegionId), LinkSettings>);

impl LinkSettingsTable {
    pub(super) fn get(&self, from: RegionId, to: RegionId) -> LinkSettings {
        self.0.get(&(from, to)).copied().unwrap_or_default()
    }

    /// Applies an update, and returns whether anything changed.
    pub(super) fn update(&mut self, change: &UpdateLink, now: Timestamp) -> Result<bool, CatalogError> {
        let before = self.get(change.from_region, change.to_region);
        let after = before.with_update(&change.update, now)?;
        if after == LinkSettings::default() {
            self.0.remove_mut(&(change.from_region, change.to_region));
        } else {
            self.0.insert_mut((change.from_region, change.to_region), after);
        }
        Ok(after != before)
    }

    /// Encodes each link's settings as the update that would produce them from the defaults.
    pub(super) fn to_wire(&self) -> Vec<v1::CatalogLink> {
        let to_wire = |(&(from_region, to_region), settings): (&(RegionId, RegionId), &LinkSettings)| {
            let update = v1::LinkUpdate {
                max_bytes_per_second: settings.max_bytes_per_second,
                remove_limit: false,
                compression: Some(settings.is_compression_enabled),
                paused: Some(settings.pause.is_some()),
                paused_until_ms: settings.pause.and_then(|pause| pause.until).map(|until| until.0),
            };
            v1::CatalogLink::from(&UpdateLink { from_region, to_region, update })
        };
        self.0.iter().map(to_wire).collect()
    }

    pub(super) fn from_wire(rows: Vec<v1::CatalogLink>) -> Result<Self, CatalogError> {
        let mut links = Self::default();
        for row in rows {
            links.update(&row.try_into()?, Timestamp(0))?;
        }
        Ok(links)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(1_000);
    const US: RegionId = RegionId(1);
    const EU: RegionId = RegionId(2);

    fn apply(links: &mut LinkSettingsTable, update: v1::LinkUpdate) -> Result<bool, CatalogError> {
        links.update(&UpdateLink { from_region: US, to_region: EU, update }, NOW)
    }

    fn limit(bytes_per_second: u64) -> v1::LinkUpdate {
        v1::LinkUpdate { max_bytes_per_second: Some(bytes_per_second), ..Default::default() }
    }

    fn pause(paused_until_ms: Option<u64>) -> v1::LinkUpdate {
        v1::LinkUpdate { paused: Some(true), paused_until_ms, ..Default::default() }
    }

    #[test]
    fn update_changes_only_its_fields_and_direction() {
        let mut links = LinkSettingsTable::default();
        assert_eq!(apply(&mut links, limit(4096)), Ok(true));
        assert_eq!(apply(&mut links, pause(Some(2_000))), Ok(true));
        assert_eq!(apply(&mut links, limit(4096)), Ok(false));
        let settings = links.get(US, EU);
        assert_eq!(settings.max_bytes_per_second, Some(4096));
        assert!(settings.is_paused(Timestamp(1_999)) && !settings.is_paused(Timestamp(2_000)));
        assert_eq!(links.get(EU, US), LinkSettings::default());
        assert_eq!(LinkSettingsTable::from_wire(links.to_wire()).as_ref(), Ok(&links));

        let reset = v1::LinkUpdate { remove_limit: true, paused: Some(false), ..Default::default() };
        assert_eq!(apply(&mut links, reset), Ok(true));
        assert_eq!(links, LinkSettingsTable::default());
    }

    #[test]
    fn invalid_updates_change_nothing() {
        let mut links = LinkSettingsTable::default();
        for update in [
            limit(0),
            v1::LinkUpdate { remove_limit: true, ..limit(4096) },
            v1::LinkUpdate { compression: Some(true), ..pause(Some(NOW.0)) },
            v1::LinkUpdate { paused: None, ..pause(Some(2_000)) },
        ] {
            assert!(apply(&mut links, update).is_err(), "{update:?}");
        }
        assert_eq!(links, LinkSettingsTable::default());
    }
}
