//! Parses and formats an event's position: its partition, origin region and offset.

use std::fmt;
use std::str::FromStr;

use meridian_ingest::row::Regions;
use meridian_terminal::exit::Failure;
use meridian_terminal::near;
use meridian_types::{Incarnation, Lane, Offset, Origin, Partition, RegionId, StreamId};
use serde::Deserialize;

/// Description of the accepted forms, for error messages.
const FORMS: &str =
    "expected PARTITION/REGION/OFFSET, such as 3/us/17, or a line of `consume --with-metadata` output";

/// An event's position, with the origin region given by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    partition: u32,
    region: String,
    /// Incarnation of the origin region, 1 unless it was restored.
    incarnation: u16,
    offset: u64,
}

/// The position fields in a line of `consume --with-metadata` output. Other fields are ignored.
#[derive(Deserialize)]
struct Row {
    partition: u32,
    origin: String,
    #[serde(default = "first")]
    incarnation: u16,
    offset: u64,
    #[serde(default)]
    headers: Vec<HeaderRow>,
}

#[derive(Deserialize)]
struct HeaderRow {
    name: String,
    value: Option<String>,
}

impl Row {
    /// For a dead letter, returns the position of the original event from its headers.
    fn before_it_was_dead(&self) -> Option<Place> {
        let said = |name: &str| {
            let header = self.headers.iter().rfind(|header| header.name == name)?;
            header.value.as_deref()
        };
        let lane: Vec<&str> = said("meridian-dead-lane")?.split('/').collect();
        let [_, partition, region, incarnation] = lane[..] else { return None };
        let (partition, incarnation) = (partition.parse().ok()?, incarnation.parse().ok()?);
        let offset = said("meridian-dead-offset")?.parse().ok()?;
        Some(Place { partition, region: region.to_owned(), incarnation, offset })
    }
}

fn first() -> u16 {
    1
}

impl FromStr for Place {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.trim_start().starts_with('{') {
            let row: Row = serde_json::from_str(text)
                .map_err(|error| format!("invalid event JSON: {error}; {FORMS}"))?;
            if let Some(before) = row.before_it_was_dead() {
                return Ok(before);
            }
            let Row { partition, origin: region, incarnation, offset, .. } = row;
            return Ok(Self { partition, region, incarnation, offset });
        }
        let place = || {
            let (partition, rest) = text.split_once('/')?;
            let (origin, offset) = rest.split_once('/')?;
            let (region, incarnation) = match origin.split_once('@') {
                Some((region, incarnation)) => (region, incarnation.parse().ok()?),
                None => (origin, 1),
            };
            let (partition, offset) = (partition.parse().ok()?, offset.parse().ok()?);
            let region = Some(region).filter(|region| !region.is_empty())?.to_owned();
            Some(Self { partition, region, incarnation, offset })
        };
        place().ok_or_else(|| format!("invalid event position {text:?}: {FORMS}"))
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { partition, region, incarnation, offset } = self;
        match incarnation {
            1 => write!(f, "{partition}/{region}/{offset}"),
            _ => write!(f, "{partition}/{region}@{incarnation}/{offset}"),
        }
    }
}

impl Place {
    /// Creates the position of the event at `offset` in `lane`.
    pub fn new(lane: Lane, offset: Offset, regions: &Regions) -> Self {
        let RegionId(id) = lane.origin.region;
        let region = regions.get(&lane.origin.region).cloned().unwrap_or_else(|| format!("r{id}"));
        let (partition, incarnation) = (lane.partition.0, lane.origin.incarnation.0);
        Self { partition, region, incarnation, offset: offset.0 }
    }

    /// Resolves the position to a lane and an offset. The region can also be a numeric ID, as `publish --json` prints
    /// it.
    pub fn find(&self, stream: StreamId, regions: &Regions) -> Result<(Lane, Offset), Failure> {
        let by_name = regions.iter().find(|(_, name)| **name == self.region).map(|(id, _)| *id);
        let by_number = || self.region.parse().ok().map(RegionId).filter(|id| regions.contains_key(id));
        let Some(region) = by_name.or_else(by_number) else {
            let mut names: Vec<&str> = regions.values().map(String::as_str).collect();
            names.sort_unstable();
            return Err(near::no_region(&self.region, &names));
        };
        let origin = Origin { region, incarnation: Incarnation(self.incarnation) };
        Ok((Lane { stream, partition: Partition(self.partition), origin }, Offset(self.offset)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn regions() -> Regions {
        [(RegionId(1), "us".to_owned()), (RegionId(2), "eu".to_owned())].into()
    }

    #[test]
    fn a_dead_letter_says_where_its_event_was() {
        let letter = r#"{"partition":0,"origin":"us","offset":5,"value":"x","headers":[{"name":"meridian-dead-lane","value":"9/3/2/1"},{"name":"meridian-dead-offset","value":"17"}]}"#;
        let (lane, offset) = letter.parse::<Place>().unwrap().find(StreamId(9), &regions()).unwrap();
        assert_eq!((lane.partition, lane.origin.region, offset), (Partition(3), RegionId(2), Offset(17)));
    }

    #[test]
    fn a_place_reads_back_as_it_was() {
        for text in ["3/us/17", "0/eu@2/0"] {
            let place: Place = text.parse().unwrap();
            assert_eq!(place.to_string(), text);
            let (lane, offset) = place.find(StreamId(7), &regions()).unwrap();
            assert_eq!(Place::new(lane, offset, &regions()), place);
        }
    }

    #[test]
    fn what_consume_and_publish_print_is_taken() {
        let row =
            r#"{"partition":3,"origin":"us","offset":17,"hlc":"5.6","timestamp":7,"key":null,"value":"x"}"#;
        assert_eq!(row.parse::<Place>().unwrap().to_string(), "3/us/17");
        let row = r#"{"partition":3,"origin":"us","incarnation":2,"offset":17}"#;
        assert_eq!(row.parse::<Place>().unwrap().to_string(), "3/us@2/17");
        let of = |text: &str| text.parse::<Place>().unwrap().find(StreamId(7), &regions()).unwrap();
        assert_eq!(of("3/1/17"), of("3/us/17"));
    }

    #[test]
    fn what_is_no_place_is_refused() {
        for bad in ["", "17", "3/17", "3/us/x", "us/3/17", "3//17", "3/us@/17", "3/us/17/4", "{}"] {
            let said = bad.parse::<Place>().unwrap_err();
            assert!(said.contains("PARTITION/REGION/OFFSET"), "{bad:?}: {said}");
        }
        let place: Place = "3/su/17".parse().unwrap();
        let said = place.find(StreamId(7), &regions()).unwrap_err().message;
        assert!(said.contains("available regions: eu, us"), "{said}");
    }
}
