//! The options and the output of the `stream` commands for home streams and ordered streams.

use clap::{ArgGroup, Args, ValueEnum};
use meridian_sdk::v1::home_segment::Kind;
use meridian_sdk::v1::{HomeSegment, HomeSettings, Stream};
use meridian_terminal::{human, timestamp};
use meridian_types::RegionName;
use serde::Serialize;

/// The values of `--order`.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum StreamOrderArg {
    Global,
}

/// The options of `stream create` that make a home stream or an ordered stream.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("kind").multiple(true))]
pub struct StreamHomeArgs {
    /// With `global`, create an ordered stream. Every region stores its own publishers' events, and readers in all
    /// regions receive each partition in the same order. For an existing stream, use `stream convert`.
    #[arg(long, value_name = "ORDER", group = "kind")]
    order: Option<StreamOrderArg>,
    /// Create a home stream, which only this region writes. Other regions forward publishes to it, and every region has
    /// the same order and Kafka offsets. The home can be moved later, but a stream cannot lose its home. With
    /// `--order global`, the home only proposes the order, and defaults to the region that the command connects to.
    #[arg(long, value_name = "REGION", group = "kind")]
    home: Option<RegionName>,
    /// Force the home to another region when a majority of the regions and witnesses no longer reach it. Requires at
    /// least three regions or witnesses. An ordered stream always has automatic failover.
    #[arg(long, requires = "kind")]
    automatic_failover: bool,
}

impl StreamHomeArgs {
    pub fn settings(&self) -> Option<HomeSettings> {
        let global_order = self.order.is_some();
        (global_order || self.home.is_some()).then(|| HomeSettings {
            region: self.home.as_ref().map(ToString::to_string).unwrap_or_default(),
            automatic_failover: self.automatic_failover || global_order,
            global_order,
        })
    }
}

/// A stream's home as shown in text and JSON output.
#[derive(Debug, Serialize)]
pub struct StreamHomeRow {
    region: String,
    automatic_failover: bool,
    /// True for an ordered stream.
    #[serde(rename = "global_order")]
    has_global_order: bool,
    /// The regions of which a majority decides an ordered stream's order.
    #[serde(rename = "voters")]
    voter_regions: Vec<String>,
    term: u32,
    #[serde(rename = "moving_to")]
    moving_to_region: Option<String>,
    /// The most recent finished segments of the stream, oldest first. A segment holds the events of one home, or late
    /// events.
    #[serde(rename = "segments")]
    home_history: Vec<HomeHistoryRow>,
    /// True if the stream moves only with its tenant.
    #[serde(skip)]
    follows_tenant: bool,
}

#[derive(Debug, Serialize)]
struct HomeHistoryRow {
    region: String,
    /// `planned` or `forced` for the kind of move that ended this segment of the stream, `late` for late events, or
    /// `quarantined` for events that no reader receives. A conversion counts as `planned`.
    kind: &'static str,
    /// Number of events in this segment of the stream, including transaction markers.
    #[serde(rename = "events")]
    event_count: u64,
    ended_at_ms: u64,
    #[serde(skip)]
    explanation: &'static str,
}

impl From<&HomeSegment> for HomeHistoryRow {
    fn from(segment: &HomeSegment) -> Self {
        let (kind, explanation) = match segment.kind() {
            Kind::Planned => ("planned", "until a conversion or a planned move"),
            Kind::Forced => ("forced", "until a forced move"),
            Kind::Late if segment.quarantined => {
                ("quarantined", "never acknowledged, and hidden from readers")
            }
            Kind::Late => ("late", "appended late"),
            Kind::Unspecified => ("unknown", "ended"),
        };
        let (region, event_count, ended_at_ms) =
            (segment.region.clone(), segment.events, segment.ended_at_ms);
        Self { region, kind, event_count, ended_at_ms, explanation }
    }
}

impl StreamHomeRow {
    /// Returns `None` unless `stream` has a home.
    pub fn from_stream(stream: &Stream) -> Option<Self> {
        let (settings, status) = (stream.settings.as_ref()?.home.as_ref()?, stream.home.as_ref()?);
        Some(Self {
            region: settings.region.clone(),
            automatic_failover: settings.automatic_failover,
            has_global_order: settings.global_order,
            voter_regions: status.voters.clone(),
            term: status.term,
            moving_to_region: Some(status.moving_to.clone()).filter(|region| !region.is_empty()),
            home_history: status.segments.iter().map(HomeHistoryRow::from).collect(),
            follows_tenant: status.fails_over_with_tenant,
        })
    }

    /// Returns a warning if `stream create` returned a stream whose home settings are not the requested ones.
    pub fn settings_mismatch_warning(&self, name: &str, requested: &HomeSettings) -> Option<String> {
        let has_other_home = !requested.region.is_empty() && self.region != requested.region;
        if self.follows_tenant {
            return has_other_home.then(|| {
                format!(
                    "stream {name} follows its tenant, which has --survive region, so its home is {}; to move the \
                     whole tenant, run `meridian tenant update TENANT --home {}`",
                    self.region, requested.region
                )
            });
        }
        let mut remedies = Vec::new();
        if has_other_home {
            remedies.push(format!("`meridian stream move {name} --to {}`", requested.region));
        }
        if self.automatic_failover != requested.automatic_failover {
            let enabled = requested.automatic_failover;
            remedies.push(format!("`meridian stream update {name} --automatic-failover={enabled}`"));
        }
        (!remedies.is_empty()).then(|| {
            format!(
                "stream {name} keeps its current home settings; to change them, run {}",
                remedies.join(" and ")
            )
        })
    }

    /// Formats the home for `stream list`, such as `us`, `us->eu` or `us (ordered)`.
    pub fn summary(&self) -> String {
        let kind = if self.has_global_order { " (ordered)" } else { "" };
        match self.move_destination() {
            Some(destination) => format!("{}->{destination}{kind}", self.region),
            None => format!("{}{kind}", self.region),
        }
    }

    /// Returns the destination of a pending move. A move to the current home only appends late events, or changes
    /// the voters of an ordered stream.
    fn move_destination(&self) -> Option<&str> {
        self.moving_to_region.as_deref().filter(|region| *region != self.region)
    }

    /// Formats the home for `stream show`.
    pub fn to_text_lines(&self) -> Vec<String> {
        let activity = match self.move_destination() {
            Some(destination) => format!(", moving to {destination}"),
            None if self.moving_to_region.is_some() && !self.voter_regions.is_empty() => {
                ", changing voters".to_owned()
            }
            None if self.moving_to_region.is_some() => ", appending late events".to_owned(),
            None => String::new(),
        };
        let mut lines = vec![
            format!("home:        {} (term {}{activity})", self.region, self.term),
            format!("failover:    {}", if self.automatic_failover { "automatic" } else { "manual" }),
        ];
        if self.follows_tenant {
            lines.push("covered by:  the tenant's --survive region".to_owned());
        }
        if self.has_global_order {
            lines.insert(0, "order:       global".to_owned());
        }
        if !self.voter_regions.is_empty() {
            lines.push(format!("voters:      {}", self.voter_regions.join(", ")));
        }
        lines.extend(self.home_history.iter().map(|segment| {
            let (events, time) =
                (human::format_event_count(segment.event_count), timestamp::format_utc(segment.ended_at_ms));
            format!("segment:     {events} from {}, {} at {time}", segment.region, segment.explanation)
        }));
        lines
    }
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::{HomeStatus, StreamSettings};
    use serde_json::json;

    use super::*;

    fn home_in(region: &str, automatic_failover: bool) -> HomeSettings {
        HomeSettings { region: region.to_owned(), automatic_failover, global_order: false }
    }

    fn row(moving_to: &str) -> StreamHomeRow {
        let segment = |kind: Kind, events| HomeSegment {
            region: "us".into(),
            kind: kind.into(),
            events,
            ..Default::default()
        };
        let segments = vec![segment(Kind::Forced, 1200), segment(Kind::Late, 1)];
        let stream = Stream {
            settings: Some(StreamSettings { home: Some(home_in("eu", true)), ..StreamSettings::default() }),
            home: Some(HomeStatus { term: 3, moving_to: moving_to.into(), segments, ..Default::default() }),
            ..Stream::default()
        };
        StreamHomeRow::from_stream(&stream).unwrap()
    }

    #[test]
    fn shows_term_pending_move_and_segments() {
        let time = timestamp::format_utc(0);
        let expected = [
            "home:        eu (term 3, moving to ap)".to_owned(),
            "failover:    automatic".to_owned(),
            format!("segment:     1,200 events from us, until a forced move at {time}"),
            format!("segment:     1 event from us, appended late at {time}"),
        ];
        assert_eq!(row("ap").to_text_lines(), expected);
        assert_eq!(row("eu").to_text_lines()[0], "home:        eu (term 3, appending late events)");
        assert_eq!(["ap", "eu", ""].map(|moving_to| row(moving_to).summary()), ["eu->ap", "eu", "eu"]);
        let json = serde_json::to_value(row("")).unwrap();
        assert_eq!(
            json["segments"][1],
            json!({ "region": "us", "kind": "late", "events": 1, "ended_at_ms": 0 })
        );
        assert!(json["moving_to"].is_null() && StreamHomeRow::from_stream(&Stream::default()).is_none());
    }

    #[test]
    fn ordered_stream_shows_its_voters_and_may_have_any_home() {
        let requested =
            StreamHomeArgs { order: Some(StreamOrderArg::Global), home: None, automatic_failover: false };
        let requested = requested.settings().unwrap();
        assert_eq!(requested, HomeSettings { global_order: true, ..home_in("", true) });
        let voter_regions = vec!["us".to_owned(), "eu".to_owned()];
        let row =
            StreamHomeRow { has_global_order: true, voter_regions, home_history: Vec::new(), ..row("eu") };
        let expected = [
            "order:       global",
            "home:        eu (term 3, changing voters)",
            "failover:    automatic",
            "voters:      us, eu",
        ];
        assert_eq!(row.to_text_lines(), expected);
        assert_eq!(row.summary(), "eu (ordered)");
        assert_eq!(row.settings_mismatch_warning("s", &requested), None);
    }

    #[test]
    fn planned_segment_may_have_ended_in_a_conversion() {
        let row = HomeHistoryRow::from(&HomeSegment { kind: Kind::Planned.into(), ..Default::default() });
        assert_eq!((row.kind, row.explanation), ("planned", "until a conversion or a planned move"));
    }

    #[test]
    fn quarantined_segment_is_not_called_late() {
        let segment = HomeSegment { kind: Kind::Late.into(), quarantined: true, ..Default::default() };
        assert_eq!(HomeHistoryRow::from(&segment).kind, "quarantined");
    }

    #[test]
    fn covered_stream_follows_its_tenant() {
        let row = StreamHomeRow { follows_tenant: true, ..row("") };
        assert_eq!(row.to_text_lines()[2], "covered by:  the tenant's --survive region");
        assert_eq!(row.settings_mismatch_warning("s", &home_in("eu", false)), None);
        let warning = row.settings_mismatch_warning("s", &home_in("us", false)).unwrap();
        assert!(warning.contains("follows its tenant") && !warning.contains("stream move"), "{warning}");
    }

    #[test]
    fn warns_if_existing_stream_has_other_home_settings() {
        assert_eq!(row("").settings_mismatch_warning("s", &home_in("eu", true)), None);
        let warning = row("").settings_mismatch_warning("s", &home_in("us", false)).unwrap();
        assert!(
            warning.contains("move s --to us") && warning.contains("--automatic-failover=false"),
            "{warning}"
        );
    }
}
