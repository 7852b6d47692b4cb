//! Resolves display names for shards and streams from the catalog on disk or the node's configuration, and falls back
//! to numeric IDs.

use std::collections::BTreeMap;

use meridian_node::config::NodeConfig;
use meridian_terminal::exit::CommandFailure;
use meridian_terminal::suggest;
use meridian_types::{Incarnation, Origin, RegionId, ShardId, StreamId, writer_name};

use crate::inspect::{Catalog, StoreError, StoredRaftGroup, region_names, stream_names};

/// Region and stream names found on a node's disk.
#[derive(Debug, Default)]
pub struct RegionAndStreamNames {
    /// Name and current incarnation of each region.
    regions: BTreeMap<RegionId, (String, Incarnation)>,
    streams: BTreeMap<StreamId, String>,
}

impl RegionAndStreamNames {
    /// Collects region and stream names. Names in the catalog take precedence over those in the configuration.
    pub fn new(
        catalog: &Result<Option<StoredRaftGroup<Catalog>>, StoreError>,
        config: Option<&NodeConfig>,
    ) -> Self {
        let configured_regions = config.iter().flat_map(|config| &config.cluster.regions);
        let mut names = Self {
            regions: configured_regions
                .map(|region| (region.id, (region.name.to_string(), Incarnation(1))))
                .collect(),
            streams: BTreeMap::new(),
        };
        if let Ok(Some(group)) = catalog {
            names.regions.extend(region_names(&group.state_machine));
            names.streams = stream_names(&group.state_machine);
        }
        names
    }

    /// Formats an origin as `us`, or as `us@1` if the region has been restored since.
    pub fn format_origin(&self, origin: Origin) -> String {
        let region = self.regions.get(&origin.region);
        region.map_or_else(
            || origin.to_string(),
            |(name, current_incarnation)| writer_name(name, origin.incarnation, *current_incarnation),
        )
    }

    /// Formats a shard as `us/3`.
    pub fn format_shard(&self, shard: ShardId) -> String {
        format!("{}/{}", self.format_origin(shard.origin), shard.no)
    }

    /// Formats a stream as `orders (7)`, or as `7` if its name is unknown.
    pub fn format_stream(&self, stream: StreamId) -> String {
        self.streams.get(&stream).map_or_else(|| stream.to_string(), |name| format!("{name} ({stream})"))
    }

    /// Parses a shard in display form (`us/3`) or log form (`r1.1/3`).
    pub fn parse_shard(&self, text: &str) -> Result<ShardId, CommandFailure> {
        if let Ok(shard) = text.parse() {
            return Ok(shard);
        }
        let invalid_shard_error = || {
            CommandFailure::bad_input(format!(
                "invalid shard {text:?}: expected ORIGIN/NUMBER, such as us/3 or r1.1/3"
            ))
        };
        let (origin, shard_no) = text.rsplit_once('/').ok_or_else(invalid_shard_error)?;
        let shard_no = shard_no.parse().map(meridian_types::ShardNo).map_err(|_| invalid_shard_error())?;
        let mut origins = self.regions.iter().flat_map(|(region, (_, current_incarnation))| {
            (1..=current_incarnation.0)
                .map(|number| Origin { region: *region, incarnation: Incarnation(number) })
        });
        match origins.find(|candidate| self.format_origin(*candidate) == origin) {
            Some(origin) => Ok(ShardId { origin, no: shard_no }),
            None if self.regions.is_empty() => Err(CommandFailure::bad_input(format!(
                "cannot find the id of region {origin:?} on this disk; specify the shard as the logs do, \
                 such as r1.1/{shard_no}"
            ))),
            None => {
                let names: Vec<&str> = self.regions.values().map(|(name, _)| name.as_str()).collect();
                Err(suggest::unknown_region_error(origin, &names))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::ShardNo;

    use super::*;

    #[test]
    fn parses_shard_from_display_name() {
        let regions = BTreeMap::from([(RegionId(1), ("us".to_owned(), Incarnation(2)))]);
        let names =
            RegionAndStreamNames { regions, streams: BTreeMap::from([(StreamId(7), "orders".to_owned())]) };
        for (incarnation, name) in [(1, "us@1/3"), (2, "us/3")] {
            let origin = Origin { region: RegionId(1), incarnation: Incarnation(incarnation) };
            let shard = ShardId { origin, no: ShardNo(3) };
            assert_eq!(names.format_shard(shard), name);
            assert_eq!(names.parse_shard(name).unwrap(), shard);
            assert_eq!(names.parse_shard(&shard.to_string()).unwrap(), shard);
        }
        assert_eq!([names.format_stream(StreamId(7)), names.format_stream(StreamId(8))], ["orders (7)", "8"]);
        assert!(names.parse_shard("use/3").unwrap_err().message.contains("did you mean us?"));
        assert!(names.parse_shard("us").unwrap_err().message.contains("expected ORIGIN/NUMBER"));
        assert!(
            RegionAndStreamNames::default().parse_shard("us/3").unwrap_err().message.contains("as r1.1/3")
        );
    }
}
