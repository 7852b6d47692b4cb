//! Client helpers for streams that are restricted to certain regions. Detects old nodes that ignore a stream's
//! requested regions or priority.

pub(crate) use meridian_wire::residency::has_regions_or_priority;
pub use meridian_wire::residency::{active_regions, is_stored_in};
use meridian_wire::{ApiError, Reason, v1};

use crate::SdkError;

/// Fails if the node ignored the requested regions or priority.
pub(crate) fn check_regions_and_priority_applied(
    name: &str,
    requested: Option<&v1::StreamSettings>,
    stream: Option<&v1::Stream>,
) -> Result<(), SdkError> {
    let applied = stream.and_then(|stream| stream.settings.as_ref());
    if requested.is_some_and(has_regions_or_priority) && !applied.is_some_and(has_regions_or_priority) {
        return Err(stream_regions_unsupported_error(
            name,
            "the stream exists, but is stored in ALL regions",
        ));
    }
    Ok(())
}

pub(crate) fn stream_regions_unsupported_error(stream: &str, outcome: &str) -> SdkError {
    let message = format!(
        "cannot set the regions or priority of stream {stream}: a node runs a release older than 0.3.0, which \
         ignores them. Upgrade all nodes; {outcome}"
    );
    ApiError::new(Reason::CatalogRefused, message).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_node_that_ignored_the_regions() {
        let regions = Some(v1::StreamRegions { names: vec!["eu".to_owned()] });
        let restricted = v1::StreamSettings { regions, ..v1::StreamSettings::default() };
        let check = |requested: &v1::StreamSettings, applied: &v1::StreamSettings| {
            let stream = v1::Stream { settings: Some(applied.clone()), ..v1::Stream::default() };
            check_regions_and_priority_applied("orders", Some(requested), Some(&stream))
        };
        let unrestricted = v1::StreamSettings::default();
        assert_eq!((check(&restricted, &restricted), check(&unrestricted, &unrestricted)), (Ok(()), Ok(())));
        let message = check(&restricted, &unrestricted).unwrap_err().to_string();
        assert!(message.contains("stored in ALL regions"), "{message}");
    }
}
