//! Looks up readable names for origin and shard ids, for use in messages. Placement and the shards know only the ids.

use meridian_types::{Origin, ShardId, writer_name};

use super::state::Catalog;

impl Catalog {
    /// Formats an origin as `us`, or as `us@1` for a past incarnation. Falls back to ids if the region is unknown.
    pub fn origin_name(&self, origin: Origin) -> String {
        match self.region(origin.region) {
            Some(row) => writer_name(row.name.as_str(), origin.incarnation, row.incarnation),
            None => origin.to_string(),
        }
    }

    /// Formats a shard, such as `us/3`.
    pub fn shard_name(&self, shard: ShardId) -> String {
        format!("{}/{}", self.origin_name(shard.origin), shard.no)
    }

    /// Replaces the origin and shard ids in `text` with their display names.
    pub fn replace_ids_with_names(&self, text: &str) -> String {
        let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '.';
        let mut output = String::with_capacity(text.len());
        for part in text.split_inclusive(is_separator) {
            let word = part.trim_end_matches(is_separator);
            match word.parse() {
                Ok(origin) => output += &(self.origin_name(origin) + &part[word.len()..]),
                Err(_) => output.push_str(part),
            }
        }
        output
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_types::{Incarnation, RegionId, RegionName, ShardNo};

    use super::*;
    use crate::catalog::RegionRow;

    #[test]
    fn replaces_origin_ids_with_names() {
        let mut catalog = Catalog::default();
        for (id, name, incarnation) in [(1, "us", 2), (2, "eu", 1)] {
            let row = RegionRow::at_first_incarnation(RegionId(id), RegionName::new(name).unwrap(), 16);
            let row = RegionRow { incarnation: Incarnation(incarnation), ..row };
            catalog.regions.insert_mut(row.id, Arc::new(row));
        }
        let text_with_ids = "shard r1.2/0 of r2.1, not (r1.1/3): lane 7:0@r2.1; r9.1/4 and 1.5 s";
        let text_with_names = "shard us/0 of eu, not (us@1/3): lane 7:0@eu; r9.1/4 and 1.5 s";
        assert_eq!(catalog.replace_ids_with_names(text_with_ids), text_with_names);
        let shard = ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(3) };
        assert_eq!(catalog.shard_name(shard), "us@1/3");
    }
}
