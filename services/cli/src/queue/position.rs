//! Parses and formats an event's position: its partition, origin region and offset.

use std::fmt;
use std::str::FromStr;

use meridian_ingest::event_json::RegionNames;
use meridian_terminal::exit::CommandFailure;
use meridian_terminal::suggest;
use meridian_types::{Incarnation, Lane, Offset, Origin, Partition, RegionId, StreamId};
use serde::Deserialize;

/// Describes the accepted formats of an event position, for error messages.
const EVENT_POSITION_FORMAT_HINT: &str =
    "expected PARTITION/REGION/OFFSET, such as 3/us/17, or a line of `consume --with-metadata` output";

/// An event's position, with the origin region given by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventPosition {
    partition: u32,
    region: String,
    /// Incarnation of the origin region, 1 unless it was restored.
    incarnation: u16,
    offset: u64,
}

/// The position fields in a line of `consume --with-metadata` output. Other fields are ignored.
#[derive(Deserialize)]
struct EventPositionJson {
    partition: u32,
    origin: String,
    #[serde(default = "first_incarnation")]
    incarnation: u16,
    offset: u64,
    #[serde(default)]
    headers: Vec<HeaderJson>,
}

#[derive(Deserialize)]
struct HeaderJson {
    name: String,
    value: Option<String>,
}

impl EventPositionJson {
    /// For a dead letter, returns the position of the original event from its headers.
    fn dead_letter_source_position(&self) -> Option<EventPosition> {
        let header_value = |name: &str| {
            let header = self.headers.iter().rfind(|header| header.name == name)?;
            header.value.as_deref()
        };
        let lane: Vec<&str> = header_value("meridian-dead-lane")?.split('/').collect();
        let [_, partition, region, incarnation] = lane[..] else { return None };
        let (partition, incarnation) = (partition.parse().ok()?, incarnation.parse().ok()?);
        let offset = header_value("meridian-dead-offset")?.parse().ok()?;
        Some(EventPosition { partition, region: region.to_owned(), incarnation, offset })
    }
}

fn first_incarnation() -> u16 {
    1
}

impl FromStr for EventPosition {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.trim_start().starts_with('{') {
            let event_json: EventPositionJson = serde_json::from_str(text)
                .map_err(|error| format!("invalid event JSON: {error}; {EVENT_POSITION_FORMAT_HINT}"))?;
            if let Some(original_position) = event_json.dead_letter_source_position() {
                return Ok(original_position);
            }
            let EventPositionJson { partition, origin: region, incarnation, offset, .. } = event_json;
            return Ok(Self { partition, region, incarnation, offset });
        }
        let parse_slash_form = || {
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
        parse_slash_form()
            .ok_or_else(|| format!("invalid event position {text:?}: {EVENT_POSITION_FORMAT_HINT}"))
    }
}

impl fmt::Display for EventPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { partition, region, incarnation, offset } = self;
        match incarnation {
            1 => write!(f, "{partition}/{region}/{offset}"),
            _ => write!(f, "{partition}/{region}@{incarnation}/{offset}"),
        }
    }
}

impl EventPosition {
    /// Creates the position of the event at `offset` in `lane`.
    pub fn new(lane: Lane, offset: Offset, regions: &RegionNames) -> Self {
        let RegionId(id) = lane.origin.region;
        let region = regions.get(&lane.origin.region).cloned().unwrap_or_else(|| format!("r{id}"));
        let (partition, incarnation) = (lane.partition.0, lane.origin.incarnation.0);
        Self { partition, region, incarnation, offset: offset.0 }
    }

    /// Resolves the position to a lane and an offset. The region can also be a numeric ID, as `publish --json` prints
    /// it.
    pub fn resolve(&self, stream: StreamId, regions: &RegionNames) -> Result<(Lane, Offset), CommandFailure> {
        let region_by_name = regions.iter().find(|(_, name)| **name == self.region).map(|(id, _)| *id);
        let find_region_by_id =
            || self.region.parse().ok().map(RegionId).filter(|id| regions.contains_key(id));
        let Some(region) = region_by_name.or_else(find_region_by_id) else {
            let mut region_names: Vec<&str> = regions.values().map(String::as_str).collect();
            region_names.sort_unstable();
            return Err(suggest::unknown_region_error(&self.region, &region_names));
        };
        let origin = Origin { region, incarnation: Incarnation(self.incarnation) };
        Ok((Lane { stream, partition: Partition(self.partition), origin }, Offset(self.offset)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn regions() -> RegionNames {
        [(RegionId(1), "us".to_owned()), (RegionId(2), "eu".to_owned())].into()
    }

    #[test]
    fn dead_letter_resolves_to_original_position() {
        let dead_letter = r#"{"partition":0,"origin":"us","offset":5,"value":"x","headers":[{"name":"meridian-dead-lane","value":"9/3/2/1"},{"name":"meridian-dead-offset","value":"17"}]}"#;
        let (lane, offset) =
            dead_letter.parse::<EventPosition>().unwrap().resolve(StreamId(9), &regions()).unwrap();
        assert_eq!((lane.partition, lane.origin.region, offset), (Partition(3), RegionId(2), Offset(17)));
    }

    #[test]
    fn position_round_trips() {
        for text in ["3/us/17", "0/eu@2/0"] {
            let position: EventPosition = text.parse().unwrap();
            assert_eq!(position.to_string(), text);
            let (lane, offset) = position.resolve(StreamId(7), &regions()).unwrap();
            assert_eq!(EventPosition::new(lane, offset, &regions()), position);
        }
    }

    #[test]
    fn parses_position_from_consume_and_publish_output() {
        let row =
            r#"{"partition":3,"origin":"us","offset":17,"hlc":"5.6","timestamp":7,"key":null,"value":"x"}"#;
        assert_eq!(row.parse::<EventPosition>().unwrap().to_string(), "3/us/17");
        let row = r#"{"partition":3,"origin":"us","incarnation":2,"offset":17}"#;
        assert_eq!(row.parse::<EventPosition>().unwrap().to_string(), "3/us@2/17");
        let resolve =
            |text: &str| text.parse::<EventPosition>().unwrap().resolve(StreamId(7), &regions()).unwrap();
        assert_eq!(resolve("3/1/17"), resolve("3/us/17"));
    }

    #[test]
    fn rejects_invalid_positions() {
        for invalid_position in
            ["", "17", "3/17", "3/us/x", "us/3/17", "3//17", "3/us@/17", "3/us/17/4", "{}"]
        {
            let message = invalid_position.parse::<EventPosition>().unwrap_err();
            assert!(message.contains("PARTITION/REGION/OFFSET"), "{invalid_position:?}: {message}");
        }
        let unknown_region_position: EventPosition = "3/su/17".parse().unwrap();
        let message = unknown_region_position.resolve(StreamId(7), &regions()).unwrap_err().message;
        assert!(message.contains("available regions: eu, us"), "{message}");
    }
}
