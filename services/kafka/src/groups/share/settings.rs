//! The settings of a share group's queues, for whoever configures the group.

use meridian_types::StreamName;
use meridian_wire::{ApiError, Reason, v1};

use crate::Caller;
use crate::groups::bus_groups::{queue, queues, stream_of, stream_ref};

/// Of each queue of a name that the client may see: its stream, and its settings.
///
/// # Errors
/// No group can have that name, or those of the calls.
pub(crate) async fn settings_of_queues<C: Caller>(
    caller: &C,
    name: &str,
) -> Result<Vec<(String, v1::QueueSettings)>, ApiError> {
    let name =
        StreamName::new(name).map_err(|error| ApiError::new(Reason::InvalidArgument, error.to_string()))?;
    let mut all = Vec::new();
    for listed in queues(caller, name.as_str()).await? {
        let settings = queue(caller, stream_of(&listed), &name).await?.and_then(|queue| queue.queue);
        all.extend(settings.map(|settings| (stream_of(&listed).to_owned(), settings)));
    }
    Ok(all)
}

/// Gives queues of a name other settings.
///
/// # Errors
/// Those of the first call that is refused.
pub(crate) async fn change_queues<C: Caller>(
    caller: &C,
    name: &str,
    all: Vec<(String, v1::QueueSettings)>,
) -> Result<(), ApiError> {
    for (stream, settings) in all {
        let (stream, group, settings) = (Some(stream_ref(&stream)), name.to_owned(), Some(settings));
        let request = v1::PutQueueRequest { stream, group, settings, ..Default::default() };
        let _: v1::PutQueueResponse = caller.call("/meridian.v1.QueueService/PutQueue", request).await?;
    }
    Ok(())
}
