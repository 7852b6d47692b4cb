//! Chooses the region that takes the lanes of each backed-up origin. Performs no I/O.
//!
//! A region's Kafka topic consists of that region's lanes, so lanes must not move to a region whose applications had
//! their own.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{Origin, RegionId};

/// The origin in the cluster for each origin in the backup.
pub(crate) type OriginMap = BTreeMap<Origin, Origin>;

/// The regions of a backup, and those into which one of its streams can be restored.
pub(crate) struct OriginMapper<'a> {
    pub backup_regions: &'a BTreeMap<RegionId, String>,
    /// The region in which the backup was taken. If the cluster lacks it, its groups move to `local_region`.
    pub backup_region: &'a str,
    pub local_region: &'a str,
    /// The current origin of each region that may write the stream.
    pub writers: BTreeMap<String, Origin>,
    pub unreachable_regions: &'a BTreeSet<String>,
}

impl OriginMapper<'_> {
    /// Extends `map` by all origins `with_events`, and by those `others` whose region is free. The error is the reason
    /// why there is no such mapping.
    pub fn extend(
        &self,
        mut map: OriginMap,
        with_events: &BTreeSet<Origin>,
        others: &BTreeSet<Origin>,
    ) -> Result<OriginMap, String> {
        let mut sources: Vec<Origin> =
            with_events.iter().copied().filter(|origin| !map.contains_key(origin)).collect();
        sources.sort_by_key(|origin| self.name_of(*origin) != self.backup_region);
        for source in sources {
            let name = self.name_of(source);
            let is_suitable = |region: &str| {
                if self.writers.contains_key(&name) {
                    region == name
                } else if with_events.len() == 1 {
                    region == self.local_region
                } else {
                    self.backup_regions.values().all(|known| known != region)
                        && (name != self.backup_region || region == self.local_region)
                }
            };
            match self.writers.iter().find(|(region, target)| is_suitable(region) && is_free(&map, **target))
            {
                Some((region, _)) if self.unreachable_regions.contains(region) => {
                    return Err(format!("region {region} is unreachable"));
                }
                Some((_, target)) => _ = map.insert(source, *target),
                None if self.writers.contains_key(&name) => {
                    return Err(format!("the stream has events of several incarnations of region {name}"));
                }
                None => return Err(format!("no region of the stream can take the place of region {name}")),
            }
        }
        // The latest incarnation of a region takes precedence.
        for source in others.iter().rev() {
            let name = self.name_of(*source);
            let has_moved = name == self.backup_region && !self.writers.contains_key(&name);
            let region = if has_moved { self.local_region } else { name.as_str() };
            if let Some(&target) = self.writers.get(region)
                && is_free(&map, target)
                && !self.unreachable_regions.contains(region)
            {
                map.entry(*source).or_insert(target);
            }
        }
        Ok(map)
    }

    fn name_of(&self, origin: Origin) -> String {
        self.backup_regions.get(&origin.region).cloned().unwrap_or_else(|| origin.to_string())
    }
}

fn is_free(map: &OriginMap, target: Origin) -> bool {
    map.values().all(|taken| taken.region != target.region)
}

#[cfg(test)]
mod tests {
    use meridian_types::Incarnation;

    use super::*;

    const US: Origin = Origin::first(RegionId(1));
    const EU: Origin = Origin::first(RegionId(2));

    /// Returns the region that takes each of `sources`, for a restore in the first of `regions`.
    fn targets(sources: &[Origin], regions: &[&str], unreachable: &str) -> Result<String, String> {
        let mapper = OriginMapper {
            backup_regions: &BTreeMap::from([(US.region, "us".to_owned()), (EU.region, "eu".to_owned())]),
            backup_region: "us",
            local_region: regions[0],
            writers: (0..)
                .zip(regions)
                .map(|(id, name)| ((*name).to_owned(), Origin::first(RegionId(id))))
                .collect(),
            unreachable_regions: &BTreeSet::from([unreachable.to_owned()]),
        };
        let map =
            mapper.extend(OriginMap::new(), &sources.iter().copied().collect(), &BTreeSet::from([US, EU]))?;
        Ok(sources
            .iter()
            .map(|source| regions[usize::from(map[source].region.0)])
            .collect::<Vec<_>>()
            .join(","))
    }

    #[test]
    fn origins_keep_their_region_or_take_a_new_one() {
        assert_eq!(targets(&[US, EU], &["eu", "us"], "").unwrap(), "us,eu");
        assert_eq!(targets(&[US, EU], &["west", "east"], "").unwrap(), "west,east");
        assert_eq!(targets(&[EU], &["us", "ap"], "ap").unwrap(), "us");
    }

    #[test]
    fn origins_never_share_a_region() {
        let restored_us = Origin { incarnation: Incarnation(2), ..US };
        assert_eq!(targets(&[restored_us], &["eu", "us"], "").unwrap(), "us");
        assert!(targets(&[US, restored_us], &["us", "ap"], "").unwrap_err().contains("incarnations"));
        assert!(targets(&[US, EU], &["us"], "").unwrap_err().contains("region eu"));
        assert!(
            targets(&[US, EU], &["eu", "ap"], "").is_err(),
            "the groups of us would be in eu, and its lanes in ap"
        );
        assert_eq!(targets(&[US, EU], &["us", "eu"], "eu").unwrap_err(), "region eu is unreachable");
    }
}
