//! Administration of work queues: create, configure, inspect an event and redrive. Operations shared with other groups,
//! such as list, reset and delete, are in `groups_admin`.

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use meridian_types::{Lane, Offset};
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::v1::subscribe_response::Response as Message;
use meridian_wire::v1::{self, subscribe_request, subscribe_start};
use tonic::{Response, Status};
use uuid::Uuid;

use crate::calls::call;
use crate::client::{CallOutcome, Channel, event_client, queue_client};
use crate::error::explain_unimplemented_before_0_4;
use crate::{Admin, Reason, SdkError, StartFrom};

type QueueClient = QueueServiceClient<Channel>;

impl Admin {
    /// Returns the settings of a work queue, and creates the queue if it is missing. Unlike [`Admin::put_queue`], this
    /// keeps the settings of an existing queue, so use it in start-up code.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails, or if the name belongs to a consumer group.
    pub async fn ensure_queue(
        &self,
        stream: &str,
        queue: &str,
        settings: v1::QueueSettings,
        from: StartFrom,
    ) -> Result<v1::QueueSettings, SdkError> {
        match self.get_group(stream, queue).await.map(|group| group.queue) {
            Ok(Some(current_settings)) => return Ok(current_settings),
            // The node rejects the name of a consumer group.
            Ok(None) => {}
            Err(SdkError::Refused(error)) if error.reason == Reason::GroupNotFound => {}
            Err(error) => return Err(error),
        }
        Ok(self.put_queue(stream, queue, settings, from).await?.0)
    }

    /// Creates a work queue at a start position, or replaces all settings of an existing queue without changing its
    /// position. Unset fields, including `ordered_by_key`, revert to their defaults.
    ///
    /// Returns the effective settings, and `true` if the queue was created.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn put_queue(
        &self,
        stream: &str,
        queue: &str,
        settings: v1::QueueSettings,
        from: StartFrom,
    ) -> Result<(v1::QueueSettings, bool), SdkError> {
        self.put_filtered_queue(stream, queue, settings, from, None).await
    }

    /// Like [`Admin::put_queue`], but also sets the queue's filter: see [`Consumer::filter`](crate::Consumer::filter).
    /// An empty filter removes it, and `None` keeps it. An event on which it cannot be evaluated is dead-lettered.
    ///
    /// # Errors
    /// The errors of [`Admin::check_filter`] and [`Admin::put_queue`].
    pub async fn put_filtered_queue(
        &self,
        stream: &str,
        queue: &str,
        settings: v1::QueueSettings,
        from: StartFrom,
        filter: Option<&str>,
    ) -> Result<(v1::QueueSettings, bool), SdkError> {
        self.check_filter(filter.unwrap_or_default()).await?;
        let stream = self.client().stream_ref(stream).await?;
        let start_cursor = match &from {
            StartFrom::Start | StartFrom::End => None,
            StartFrom::Cursor(cursor) => Some(cursor.to_bytes().into()),
            StartFrom::Time(time) => Some(self.cursor_at_time(&stream, time.0).await?),
        };
        let request = v1::PutQueueRequest {
            stream: Some(stream),
            group: queue.to_owned(),
            settings: Some(settings),
            start_cursor,
            start_latest: from == StartFrom::End,
            filter: filter.map(str::to_owned),
        };
        let response = call!(self.call_queue_service, put_queue, request)?;
        // If the call was retried, the interrupted attempt may have created the queue, so count it as new.
        let was_created = !response.value.existed || response.retried;
        let settings = response.value.settings;
        let settings = settings.ok_or_else(|| SdkError::Protocol("missing field settings".to_owned()))?;
        Ok((settings, was_created))
    }

    /// Returns the state of an event in a work queue: waiting, leased to a worker, delayed, blocked by an earlier event
    /// with the same key, completed, dead-lettered or lost.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::GroupNotFound`](crate::Reason::GroupNotFound) if the queue does not exist.
    pub async fn queued_event(
        &self,
        stream: &str,
        queue: &str,
        lane: Lane,
        offset: Offset,
    ) -> Result<v1::GetQueuedEventResponse, SdkError> {
        let request = v1::GetQueuedEventRequest {
            stream: Some(self.client().stream_ref(stream).await?),
            group: queue.to_owned(),
            lane: Some(lane.into()),
            offset: offset.0,
        };
        Ok(call!(self.call_queue_service, get_queued_event, request)?.value)
    }

    /// Lists up to `limit` events that are waiting for their own delivery time, the earliest first. The limit is at
    /// most 1,000, and 0 means 100.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::GroupNotFound`](crate::Reason::GroupNotFound) if the queue does not exist.
    pub async fn scheduled_events(
        &self,
        stream: &str,
        queue: &str,
        limit: u32,
    ) -> Result<Vec<v1::ScheduledEvent>, SdkError> {
        let stream = Some(self.client().stream_ref(stream).await?);
        let request = v1::ListScheduledEventsRequest { stream, group: queue.to_owned(), limit };
        call!(self.call_queue_service, list_scheduled_events, request)
            .map(|response| response.value.events)
            .map_err(|error| explain_unimplemented_before_0_4(error, "list scheduled events"))
    }

    /// Returns dead letters to their queue for new attempts, up to the given limit. A limit of 0 means all dead letters
    /// that have not been redriven yet.
    ///
    /// Each dead letter is counted once, even if the call is retried after a connection failure.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::GroupNotFound`](crate::Reason::GroupNotFound) if the queue does not exist.
    pub async fn redrive(
        &self,
        stream: &str,
        queue: &str,
        max_events: u32,
    ) -> Result<v1::RedriveResponse, SdkError> {
        let request = v1::RedriveRequest {
            stream: Some(self.client().stream_ref(stream).await?),
            group: queue.to_owned(),
            max_events,
            call_id: Bytes::copy_from_slice(Uuid::new_v4().as_bytes()),
        };
        Ok(call!(self.call_queue_service, redrive, request)?.value)
    }

    /// Returns a cursor that points, in each lane, at the first batch with an event at or after `time_ms`. A queue can
    /// only start at a cursor, so this method opens a subscription to convert the time into one.
    async fn cursor_at_time(&self, stream: &v1::StreamRef, time_ms: u64) -> Result<Bytes, SdkError> {
        let start = v1::SubscribeStart {
            stream: Some(stream.clone()),
            from: Some(subscribe_start::From::TimeMs(time_ms)),
            credit_bytes: 1,
            ..v1::SubscribeStart::default()
        };
        let start_request = v1::SubscribeRequest { request: Some(subscribe_request::Request::Start(start)) };
        let call = |channel| {
            // Keep the request stream open until the response arrives.
            let requests = stream::iter([start_request.clone()]).chain(stream::pending());
            async move {
                let mut responses = event_client(channel).subscribe(requests).await?.into_inner();
                match responses.message().await?.and_then(|response| response.response) {
                    Some(Message::Started(started)) => Ok(Response::new(started.cursor)),
                    _ => {
                        Err(Status::unavailable("the node did not report the subscription's start position"))
                    }
                }
            }
        };
        let timeout = self.client().options().attempt_timeout;
        Ok(self.client().call(timeout, call).await?.value)
    }

    /// Stores the settings with which a Kafka share group creates its queues, or deletes them if all values are 0.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn put_share_group_settings(&self, settings: v1::ShareGroupSettings) -> Result<(), SdkError> {
        let tenant = self.client().tenant().await?.into();
        let request = v1::PutShareGroupSettingsRequest { tenant, settings: Some(settings) };
        call!(self.call_queue_service, put_share_group_settings, request).map(drop)
    }

    /// Lists the stored settings of the tenant's Kafka share groups.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_share_group_settings(&self) -> Result<Vec<v1::ShareGroupSettings>, SdkError> {
        let tenant = self.client().tenant().await?.into();
        let request = v1::ListShareGroupSettingsRequest { tenant, group: String::new() };
        Ok(call!(self.call_queue_service, list_share_group_settings, request)?.value.settings)
    }

    async fn call_queue_service<T, F>(
        &self,
        call: impl Fn(QueueClient) -> F,
    ) -> Result<CallOutcome<T>, SdkError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let timeout = self.client().options().attempt_timeout;
        self.client().call(timeout, |channel| call(queue_client(channel))).await
    }
}
