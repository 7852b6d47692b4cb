//! Backup and restore rules that apply only to home streams and ordered streams.
//!
//! A backup receives a home stream's batches in the stream's order, so its packs record that order. A restore must run
//! in the home region, because it computes group positions from the connected region's lanes. An ordered stream is
//! backed up in the same way, but can be restored in any region, because events published in one region keep their
//! order.

use meridian_sdk::{Admin, ConsumeError, Reason, SdkError, v1};
use meridian_types::Cursor;
use meridian_types::settings::CleanupPolicy;

use crate::BackupError;
use crate::manifest::StreamEntry;

/// The reason reported if a backup cannot be continued because it contains events beyond the cut of a forced home move.
pub(crate) const REORDERED_BY_FORCED_MOVE_REASON: &str = "the backup has events that a forced move of the stream's home has put later in the order, so it cannot \
 be continued. Run `meridian backup create --full`. Keep the earlier backups, because they may have the only copy \
 of those events";

/// The reason reported for an ordered stream's events that are stored, but that readers cannot receive yet.
pub(crate) const EVENTS_NOT_YET_ORDERED_REASON: &str = "the events have no place in the stream's order yet, or could not be read in time; back up again once a \
 majority of the stream's voters is reachable (see `meridian stream show`)";

pub(crate) fn is_ordered_stream(settings: &v1::StreamSettings) -> bool {
    settings.home.as_ref().is_some_and(|home| home.global_order)
}

/// If a read failed because its cursor is ahead of a home stream's order, returns the nearest earlier cursor that is
/// valid.
pub(crate) fn nearest_valid_cursor(error: &ConsumeError) -> Option<Cursor> {
    match error {
        ConsumeError::Client(SdkError::Refused(error)) if error.reason == Reason::BadCursor => {
            error.metadata.get("cursor")?.parse().ok()
        }
        _ => None,
    }
}

/// Returns whether a home stream may have late events: its status lists some, or it has moved so often that the status
/// omits older segments.
pub(crate) fn may_have_late_events(status: &v1::HomeStatus) -> bool {
    if !status.voters.is_empty() {
        // An ordered stream has no late events.
        return false;
    }
    // Each earlier term leaves one segment that is not late, so fewer segments than earlier terms means that the list
    // is incomplete.
    status.segments.iter().any(|segment| segment.kind() == v1::home_segment::Kind::Late)
        || status.segments.len() + 1 < status.term as usize
}

/// Returns whether a stream is restored in the order of its packs instead of by HLC.
///
/// A compacted topic with late events is restored by HLC. Its Kafka consumers never received the late events, and in
/// pack order those events would replace newer values.
pub(crate) fn is_restored_in_pack_order(entry: &StreamEntry) -> bool {
    entry.settings().is_ok_and(|settings| {
        let is_compacted = CleanupPolicy::effective(&settings.labels, false).compact;
        settings.home.is_some() && !(is_compacted && entry.may_have_late_events)
    })
}

/// Makes `local_region` the home in the backed-up `settings`. `existing` is the settings of the stream in the cluster,
/// if it exists. The error is the reason why the stream cannot be restored here.
pub(crate) fn set_home_to_local_region(
    local_region: &str,
    settings: &mut v1::StreamSettings,
    existing: Option<&v1::StreamSettings>,
) -> Result<(), String> {
    if let (Some(home), Some(existing)) = (&settings.home, existing)
        && existing.home.as_ref().is_none_or(|existing| existing.global_order != home.global_order)
    {
        return Err(format!(
            "the stream is {} stream in the backup, but not in the cluster; delete it, so that the restore creates it",
            if home.global_order { "an ordered" } else { "a home" }
        ));
    }
    match (&mut settings.home, existing.and_then(|existing| existing.home.as_ref())) {
        (_, Some(v1::HomeSettings { region, global_order: false, .. })) if region != local_region => {
            Err(format!(
                "the stream's home is region {region}; restore it with --region {region}, or first move its home with \
             `meridian stream move STREAM --to {local_region}`"
            ))
        }
        (Some(home), _) => {
            local_region.clone_into(&mut home.region);
            Ok(())
        }
        (None, _) => Ok(()),
    }
}

/// Returns why an existing ordered stream cannot be restored here, if `--survive region` has made its home the only writer.
pub(crate) fn converted_stream_conflict(local_region: &str, stream: &v1::Stream) -> Option<String> {
    let region = &stream.settings.as_ref()?.home.as_ref()?.region;
    (region != local_region && stream.home.as_ref()?.voters.is_empty())
        .then(|| format!("only region {region} writes the stream; restore it with --region {region}"))
}

/// Creates a stream. If the cluster rejects a home stream's automatic failover, creates the stream without it and
/// returns a message.
pub(crate) async fn create_stream(
    admin: &Admin,
    (tenant, name): (&str, &str),
    mut settings: v1::StreamSettings,
) -> Result<Option<String>, SdkError> {
    match (admin.create_stream(name, settings.clone()).await, &mut settings.home) {
        (Err(SdkError::Refused(error)), Some(home))
            if home.automatic_failover && !home.global_order && error.reason == Reason::CatalogRefused =>
        {
            home.automatic_failover = false;
            admin.create_stream(name, settings).await?;
            Ok(Some(format!(
                "{tenant}/{name} was restored without automatic failover: {error}. Then run `meridian stream update \
                 {name} --automatic-failover --tenant {tenant}`"
            )))
        }
        (result, _) => result.map(|_| None),
    }
}

/// Checks that a home stream has its `planned` home, and the same `term` if one is given. Returns the term.
pub(crate) async fn check_home_unchanged(
    admin: &Admin,
    (tenant, name): (&str, &str),
    planned: Option<&v1::HomeSettings>,
    term: Option<u32>,
) -> Result<Option<u32>, BackupError> {
    let Some(v1::HomeSettings { region, .. }) = planned else { return Ok(None) };
    let stream = admin.get_stream(name).await?;
    let (home, status) =
        stream.settings.and_then(|settings| settings.home).zip(stream.home).unwrap_or_default();
    if !status.voters.is_empty() {
        return Ok(None);
    }
    if home.region != *region || term.is_some_and(|term| term != status.term) {
        return Err(BackupError::InvalidInput(format!(
            "the home of {tenant}/{name} moved during the restore. Run `meridian stream move {name} --to {region} \
             --tenant {tenant}`, and then the same command again. If it reports a conflict, delete the stream first"
        )));
    }
    Ok(Some(status.term))
}

#[cfg(test)]
mod tests {
    use meridian_sdk::ApiError;
    use meridian_types::StreamId;

    use super::*;

    fn settings(home: &str) -> v1::StreamSettings {
        let home = (!home.is_empty()).then(|| v1::HomeSettings {
            region: home.to_owned(),
            automatic_failover: true,
            global_order: false,
        });
        v1::StreamSettings { home, ..Default::default() }
    }

    #[test]
    fn home_stream_is_restored_in_its_home() {
        let place = |in_backup: &str, in_cluster: Option<&str>| {
            let mut planned = settings(in_backup);
            set_home_to_local_region("eu", &mut planned, in_cluster.map(settings).as_ref()).map(|()| planned)
        };
        assert_eq!(place("us", None), Ok(settings("eu")));
        assert_eq!(place("us", Some("eu")), Ok(settings("eu")));
        assert_eq!(place("", Some("")), Ok(settings("")));
        assert!(place("us", Some("")).unwrap_err().contains("but not in the cluster"));
        for in_backup in ["", "us"] {
            assert!(place(in_backup, Some("us")).unwrap_err().contains("--region us"));
        }
    }

    #[test]
    fn ordered_stream_keeps_its_kind_and_is_restored_in_any_region() {
        let ordered = |home: &str| {
            let mut ordered = settings(home);
            ordered.home.as_mut().unwrap().global_order = true;
            ordered
        };
        let place = |mut planned: v1::StreamSettings, existing: Option<v1::StreamSettings>| {
            set_home_to_local_region("eu", &mut planned, existing.as_ref()).map(|()| planned)
        };
        assert_eq!(place(ordered("us"), None), Ok(ordered("eu")));
        assert!(place(ordered("us"), Some(ordered("ap"))).is_ok());
        for existing in [settings(""), settings("eu")] {
            assert!(
                place(ordered("us"), Some(existing)).unwrap_err().contains("an ordered stream in the backup")
            );
        }
        assert!(
            place(settings("us"), Some(ordered("eu"))).unwrap_err().contains("a home stream in the backup")
        );
        let moved = v1::HomeStatus { term: 5, voters: vec!["us".to_owned()], ..Default::default() };
        assert!(!may_have_late_events(&moved));
    }

    #[test]
    fn unlisted_segments_may_be_late() {
        use v1::home_segment::Kind;
        let is_suspected = |term, kinds: &[Kind]| {
            let segments =
                kinds.iter().map(|&kind| v1::HomeSegment { kind: kind.into(), ..Default::default() });
            may_have_late_events(&v1::HomeStatus { term, segments: segments.collect(), ..Default::default() })
        };
        assert!(!is_suspected(1, &[]) && !is_suspected(11, &[Kind::Planned; 10]));
        assert!(is_suspected(12, &[Kind::Planned; 10]));
        assert!(is_suspected(3, &[Kind::Forced, Kind::Planned, Kind::Late]));
    }

    #[test]
    fn only_a_cursor_past_a_cut_has_a_replacement() {
        let (error, cursor) = (ApiError::new(Reason::BadCursor, "no"), Cursor::start(StreamId(7)));
        let replacement = |error| nearest_valid_cursor(&ConsumeError::Client(SdkError::Refused(error)));
        assert_eq!(replacement(error.clone().with("cursor", &cursor)), Some(cursor));
        assert_eq!(replacement(error), None);
    }
}
