//! A source compatibility test, written against the first release, 0.1.0 (`f488d9d`). It constructs every public struct
//! in full, matches every enum exhaustively, implements every trait and names the types of every call.
//!
//! If this file stops compiling, so do users' applications. To extend the API, add methods for new settings and new
//! types for new information, rather than fields or variants. Only the `v1` types and `Reason` may gain fields or
//! variants. After a release, do not change how this file uses the API; only append uses of what the next release adds.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_sdk::types::{
    Boot, Clock, ClusterUuid, Cursor, CursorError, DiskUuid, Hlc, Incarnation, Lane, LeaderEpoch, LogEnd,
    LogEpoch, ManualClock, NameError, NodeId, Offset, Origin, Partition, Principal, ProducerEpoch,
    ProducerId, RegionId, RegionName, Seq, SetVersion, ShardId, ShardNo, StreamId, StreamName, SystemClock,
    TenantId, TenantName, Timestamp, limits, murmur2, partition_for_key, shard_of,
};
use meridian_sdk::verify::{
    Copies, CopyReport, CopyStatus, LaneReport, ReadError, RegionReport, RegionStatus, RemoteCopy, Report,
    verify,
};
use meridian_sdk::{
    Ack, Admin, ApiError, BatchError, Client, ClientOptions, Codec, ConsumeError, ConsumedEvent, Consumer,
    ConsumerOptions, Delivery, Event, Gap, Header, Item, LaneExtent, Latest, Mark, PublishError, Publisher,
    PublisherOptions, RangeDigest, Reason, SdkError, StartFrom, Stored, TrySendError, v1,
};

const LANE: Lane = Lane {
    stream: StreamId(7),
    partition: Partition(1),
    origin: Origin { region: RegionId(2), incarnation: Incarnation(1) },
};

fn client_options() -> ClientOptions {
    ClientOptions {
        tenant: TenantName::default(),
        discover: false,
        connect_timeout: Duration::from_millis(200),
        attempt_timeout: Duration::from_millis(200),
        retry_for: Duration::from_millis(200),
        min_backoff: Duration::from_millis(10),
        max_backoff: Duration::from_millis(50),
    }
}

fn publisher_options() -> PublisherOptions {
    PublisherOptions {
        batch_bytes: 1 << 16,
        memory_bytes: 1 << 23,
        codec: Codec::Zstd,
        progress_timeout: Duration::from_millis(200),
        answer_timeout: Duration::from_millis(200),
        session_idle: Duration::from_secs(60),
    }
}

fn consumer_options(from: StartFrom) -> ConsumerOptions {
    ConsumerOptions { from, credit_bytes: 1 << 20, timeout: Duration::from_millis(200) }
}

fn header() -> Header {
    Header { key: "source".to_owned(), value: Some(Bytes::from_static(b"import")) }
}

fn event() -> Event {
    Event {
        key: Some(Bytes::from_static(b"ada")),
        value: Some(Bytes::from_static(b"paid")),
        headers: vec![header()],
        timestamp: Some(Timestamp(5)),
        partition: Some(Partition(1)),
    }
}

fn describe_start(from: &StartFrom) -> String {
    match from {
        StartFrom::Start => "start".to_owned(),
        StartFrom::End => "end".to_owned(),
        StartFrom::Time(Timestamp(ms)) => ms.to_string(),
        StartFrom::Cursor(cursor) => cursor.to_string(),
    }
}

/// Returns the offset that follows an item.
fn next_offset(item: Item) -> Offset {
    match item {
        Item::Event(ConsumedEvent {
            lane: _,
            offset,
            hlc: _,
            timestamp: _,
            key: _,
            value: _,
            headers: _,
        }) => offset.plus(1),
        Item::Gap(Gap { lane: _, first: _, next, reason: _ }) => next,
        Item::Mark(Mark { cursor, caught_up: _ }) => cursor.next(LANE.origin, LANE.partition),
    }
}

/// Returns whether a retry may succeed.
fn is_retryable(error: &SdkError) -> bool {
    match error {
        SdkError::NoEndpoints | SdkError::Endpoint { endpoint: _, reason: _ } => false,
        SdkError::Name(name) => match name {
            NameError::Empty { kind: _ }
            | NameError::TooLong { kind: _, bytes: _ }
            | NameError::Character { kind: _, name: _, character: _ }
            | NameError::Start { kind: _, name: _ } => false,
        },
        SdkError::Refused(ApiError { reason, message: _, retry_after, metadata: _ }) => {
            retry_after.is_some() || *reason == Reason::NotReady
        }
        SdkError::Unreachable { endpoints: _, waited: _, last: _ } => true,
        SdkError::Foreign { endpoints: _, code: _, message: _ } | SdkError::Protocol(_) => false,
    }
}

/// Returns what `error` says about whether the event was stored, or `None` if the error gives no indication.
fn storage_outcome_of(error: &PublishError) -> Option<Stored> {
    match error {
        PublishError::Client(error) if is_retryable(error) => None,
        PublishError::Client(_) => Some(Stored::No),
        PublishError::Event(error) => {
            is_batch_full(error);
            Some(Stored::No)
        }
        PublishError::NoSuchPartition { partition: _, partitions: _ } => None,
        PublishError::ProducerExpired { partition: _, message: _, stored }
        | PublishError::OutOfSequence { partition: _, message: _, stored }
        | PublishError::Refused { error: _, stored }
        | PublishError::Abandoned { earlier: _, stored }
        | PublishError::Stalled { waited: _, events: _, sent: _, last: _, stored } => match stored {
            Stored::No => Some(Stored::No),
            Stored::Unknown => Some(Stored::Unknown),
        },
        PublishError::ProducerFenced { message: _ } | PublishError::Protocol(_) | PublishError::Closed => {
            None
        }
    }
}

fn is_batch_full(error: &BatchError) -> bool {
    match error {
        BatchError::CutShort { bytes: _ }
        | BatchError::Length { declared: _, actual: _ }
        | BatchError::TooLarge { bytes: _, limit: _ }
        | BatchError::Magic(_)
        | BatchError::Crc { stored: _, computed: _ }
        | BatchError::UnknownCodec(_)
        | BatchError::LogAppendTime
        | BatchError::Transactional
        | BatchError::Control
        | BatchError::UnknownAttributes(_)
        | BatchError::BaseOffset(_)
        | BatchError::Producer { id: _, epoch: _, sequence: _ }
        | BatchError::Empty(_)
        | BatchError::TooManyEvents { events: _, limit: _ }
        | BatchError::LastOffsetDelta { delta: _, events: _ }
        | BatchError::BaseTimestamp(_)
        | BatchError::MaxTimestamp { stored: _, computed: _ }
        | BatchError::Decompress { codec: _, reason: _ }
        | BatchError::CompressedTail { codec: _, bytes: _ }
        | BatchError::Uncompressed { limit: _ }
        | BatchError::Record { index: _, fault: _ }
        | BatchError::RecordsTail { bytes: _, events: _ }
        | BatchError::EventTooLarge { index: _, bytes: _, limit: _ }
        | BatchError::TooManyHeaders { index: _, headers: _, limit: _ }
        | BatchError::Compress { codec: _, reason: _ } => error.is_full(),
    }
}

fn classify_consume_error(error: &ConsumeError) -> &'static str {
    match error {
        ConsumeError::Client(error) if is_retryable(error) => "later",
        ConsumeError::Client(_) => "never",
        ConsumeError::Hole { lane: _, expected: _, found: _ } => "hole",
        ConsumeError::Damaged { lane: _, offset: _, fault: _ } => "damaged",
        ConsumeError::OtherStream { expected: _, found: _ } => "another stream",
        ConsumeError::Protocol(_) => "protocol",
    }
}

fn cursor_error_detail(error: &CursorError) -> u64 {
    match error {
        CursorError::Version(version) => u64::from(*version),
        CursorError::Malformed => 0,
        CursorError::TooManyLanes(lanes) => *lanes as u64,
    }
}

fn codec_number(codec: Codec) -> u8 {
    match codec {
        Codec::None => 0,
        Codec::Gzip => 1,
        Codec::Snappy => 2,
        Codec::Lz4 => 3,
        Codec::Zstd => 4,
    }
}

fn destructure_copy_status(status: &CopyStatus) -> u64 {
    match status {
        CopyStatus::Ok | CopyStatus::Unreachable | CopyStatus::Refused { error: _ } => 0,
        CopyStatus::Behind { behind_by } => *behind_by,
        CopyStatus::Differs { differs_at, from: _ } => *differs_at,
        CopyStatus::Damaged { damaged_at, damage: _ } => damaged_at.unwrap_or(0),
    }
}

fn region_status_error(status: &RegionStatus) -> &str {
    match status {
        RegionStatus::Answered => "",
        RegionStatus::Unreachable { error } | RegionStatus::Refused { error } => error,
    }
}

/// Represents an application's own implementation of the `Copies` trait, through which verification reads one region.
struct CustomRegion {
    digest_error: Option<ReadError>,
}

impl Copies for CustomRegion {
    fn region(&self) -> &str {
        "us"
    }

    async fn lanes(&self) -> Result<Vec<LaneExtent>, ReadError> {
        let (start, end) = (Offset(0), Offset(3));
        Ok(vec![LaneExtent { lane: LANE, origin: "us".to_owned(), start, end, bytes: 30 }])
    }

    async fn digest(&self, _: Lane, start: Offset, end: Offset) -> Result<RangeDigest, ReadError> {
        match &self.digest_error {
            None => Ok(RangeDigest {
                blake3: [7; 32],
                events: end.0 - start.0,
                frames: 1,
                bytes: 30,
                damaged: None,
            }),
            Some(
                ReadError::Unreachable(message) | ReadError::Refused(message) | ReadError::Damaged(message),
            ) => Err(ReadError::Damaged(message.clone())),
        }
    }
}

/// Calls every method with explicit argument and result types. Only its compilation matters.
async fn call_every_method(
    client: &Client,
    cursor: Cursor,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let _: &str = client.endpoints();
    let Latest { cursor: _, confirmed: Origin { .. } } = client.latest("orders").await?;

    let publisher: Publisher = client.publisher("orders", publisher_options()).await?;
    let delivery: Delivery = publisher.send(event()).await?;
    let Ack { lane: _, offset: _, hlc: _, regions, duplicate: _, latency: _ } = delivery.await?;
    let _: Arc<[String]> = regions;
    match publisher.try_send(event()) {
        Ok(delivery) => drop::<Delivery>(delivery),
        Err(TrySendError::Full(event)) => drop::<Box<Event>>(event),
        Err(TrySendError::Failed(error)) => drop::<PublishError>(error),
    }
    let (_, _, _): (u32, u64, Option<String>) =
        (publisher.partitions(), publisher.unacknowledged(), publisher.trouble());
    publisher.flush().await?;

    let mut consumer: Consumer = client.consumer("orders", consumer_options(StartFrom::Cursor(cursor)))?;
    let _: Option<ConsumedEvent> = consumer.try_next();
    let _: Item = consumer.next().await?;
    let _: Option<&Cursor> = consumer.cursor();

    let admin: Admin = client.admin();
    let settings = v1::StreamSettings { partitions: 4, ..v1::StreamSettings::default() };
    let _: (v1::Stream, bool) = admin.create_stream("orders", settings.clone()).await?;
    let _: v1::Stream = admin.get_stream("orders").await?;
    let _: Vec<v1::Stream> = admin.list_streams().await?;
    let _: v1::Stream = admin.update_stream("orders", settings, 1).await?;
    let _: () = admin.delete_stream("orders").await?;
    let _: v1::GetTopologyResponse = admin.topology().await?;
    let _: v1::ListShardsResponse = admin.list_shards().await?;
    let _: v1::ListShardsResponse = admin.list_durable_shards().await?;
    let _: bool = admin.add_node(v1::AddNodeRequest::default()).await?;
    let _: () = admin.drain_node(NodeId(1), false).await?;
    let _: () = admin.remove_node(NodeId(1)).await?;
    let shard = ShardId { origin: LANE.origin, no: ShardNo(3) };
    let _: () = admin.move_shard(shard, NodeId(1), NodeId(2)).await?;
    let _: () = admin.set_replication(3).await?;
    let _: u32 = admin.restore_region(v1::RestoreRegionRequest::default()).await?;
    let _: v1::GetLagResponse = admin.lag().await?;
    let _: Vec<LaneExtent> = admin.list_lanes("orders").await?;
    let _: RangeDigest = admin.digest("orders", LANE, Offset(0), Offset(1)).await?;
    let _: Report = verify("orders", &[RemoteCopy::new("us", "orders", client)]).await;
    Ok(())
}

/// Asserts the traits that applications rely on to store, hash, print and send these types.
fn assert_trait_bounds() {
    fn assert_value_traits<T: Clone + Debug + PartialEq + Eq + Send + Sync + 'static>() {}
    fn assert_key_traits<T: Copy + Default + Hash + Ord>() {}
    fn assert_display<T: Display>() {}
    fn assert_error_traits<T: std::error::Error + Clone + PartialEq + Eq + Send + Sync + 'static>() {}
    fn assert_options<T: Clone + Debug + Send + Sync + 'static>() {}
    fn assert_send_sync<T: Send + Sync + 'static>() {}
    fn assert_send<T: Send + 'static>() {}

    assert_value_traits::<(Event, Header, ConsumedEvent, Item, Gap, Mark, Latest, Ack, StartFrom, Cursor)>();
    assert_value_traits::<(LaneExtent, RangeDigest, Report, RegionReport, LaneReport, CopyReport, Principal)>(
    );
    assert_value_traits::<(
        StreamName,
        TenantName,
        RegionName,
        Stored,
        Codec,
        Reason,
        CopyStatus,
        RegionStatus,
    )>();
    assert_key_traits::<(
        RegionId,
        Incarnation,
        NodeId,
        TenantId,
        StreamId,
        Partition,
        ShardNo,
        Offset,
        Seq,
        Timestamp,
        Hlc,
    )>();
    assert_key_traits::<(
        LogEpoch,
        LeaderEpoch,
        SetVersion,
        Boot,
        ProducerId,
        ProducerEpoch,
        Origin,
        ShardId,
        Lane,
        LogEnd,
    )>();
    assert_key_traits::<(ClusterUuid, DiskUuid)>();
    assert_display::<Lane>();
    assert_display::<Offset>();
    assert_display::<Cursor>();
    assert_display::<StreamName>();
    assert_display::<Reason>();
    assert_error_traits::<SdkError>();
    assert_error_traits::<PublishError>();
    assert_error_traits::<TrySendError>();
    assert_error_traits::<ConsumeError>();
    assert_error_traits::<ReadError>();
    assert_error_traits::<BatchError>();
    assert_error_traits::<CursorError>();
    assert_error_traits::<NameError>();
    assert_error_traits::<ApiError>();
    assert_options::<(ClientOptions, PublisherOptions, ConsumerOptions)>();
    assert_send_sync::<(Client, Admin, Publisher, Delivery, RemoteCopy)>();
    assert_send::<Consumer>();
}

fn spawn_all_method_calls(client: Client, cursor: Cursor) -> tokio::task::JoinHandle<bool> {
    tokio::spawn(async move { call_every_method(&client, cursor).await.is_ok() })
}

#[test]
fn cursor_text_and_item_types_are_unchanged() {
    assert_trait_bounds();
    let mut cursor = Cursor::start(LANE.stream);
    cursor.set(LANE.origin, LANE.partition, Offset(4));
    let cursor_text = cursor.to_string();
    // The text that release 0.1.0 printed for this cursor.
    assert_eq!(cursor_text, "AQcAAAAAAAAAAQAAAAEAAgABAAAABAAAAAAAAABgp02k_ynIrg");
    assert_eq!(cursor_text.parse(), Ok(cursor.clone()));
    assert_eq!(cursor_error_detail(&Cursor::from_bytes(&[9; 40]).unwrap_err()), 9);
    assert_eq!(describe_start(&consumer_options(StartFrom::Cursor(cursor.clone())).from), cursor_text);
    assert_eq!(next_offset(Item::Mark(Mark { cursor, caught_up: true })), Offset(4));
    let (hlc, timestamp) = (Hlc::at(Timestamp(5)), Timestamp(5));
    let (key, value, headers) = (None, None, vec![header()]);
    let consumed_event = ConsumedEvent { lane: LANE, offset: Offset(8), hlc, timestamp, key, value, headers };
    assert_eq!(next_offset(Item::Event(consumed_event)), Offset(9));
    let gap = Gap { lane: LANE, first: Offset(1), next: Offset(3), reason: "lost".to_owned() };
    assert_eq!(next_offset(Item::Gap(gap)), Offset(3));
}

/// Applications that choose partitions themselves must get the same partition for a key as with earlier releases.
#[test]
fn key_partitioning_is_unchanged() {
    assert_eq!(murmur2(b"ada"), 2_460_771_469);
    assert_eq!(partition_for_key(b"ada", 16), Partition(13));
    assert_eq!(shard_of(StreamId(7), Partition(1), limits::DEFAULT_SHARDS), ShardNo(3));
    assert_eq!(Codec::ALL.map(codec_number), [0, 1, 2, 3, 4]);
}

#[tokio::test]
async fn error_classification_is_unchanged() {
    // The listener is dropped immediately, so nothing listens on this port.
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let client = Client::connect(vec![format!("http://127.0.0.1:{port}")], client_options()).unwrap();
    let Err(error) = client.publisher("orders", publisher_options()).await else {
        panic!("expected the node to be unreachable")
    };
    assert_eq!(storage_outcome_of(&error), None, "{error}");
    let mut consumer = client.consumer("orders", consumer_options(StartFrom::Start)).unwrap();
    assert_eq!(classify_consume_error(&consumer.next().await.unwrap_err()), "later");
    assert!(!spawn_all_method_calls(client, Cursor::start(StreamId(1))).await.unwrap());

    let rejection = ApiError {
        reason: Reason::StreamNotFound,
        message: "there is none".to_owned(),
        retry_after: None,
        metadata: BTreeMap::new(),
    };
    assert!(!is_retryable(&SdkError::Refused(rejection)));
    assert!(is_batch_full(&BatchError::TooLarge { bytes: 9, limit: 8 }));
    assert_eq!(ManualClock::new(Timestamp(3)).now(), Timestamp(3));
    assert!(SystemClock.now() > Timestamp(3));
}

#[tokio::test]
async fn verifies_custom_copies_implementation() {
    let report =
        verify("orders", &[CustomRegion { digest_error: None }, CustomRegion { digest_error: None }]).await;
    let Report { agree, events, stream, regions, lanes } = report;
    assert!(agree && events == 3 && stream == "orders");
    let errors: Vec<&str> =
        regions.iter().map(|RegionReport { region: _, status }| region_status_error(status)).collect();
    assert_eq!(errors, ["", ""]);
    for LaneReport { stream: _, partition, origin: _, incarnation: _, agree, copies } in lanes {
        assert!(agree && partition == 1);
        for CopyReport { region: _, start, end, digest, status } in copies {
            assert_eq!((start, end, destructure_copy_status(&status)), (Some(0), Some(3), 0));
            assert_eq!(digest, Some("07".repeat(32)));
        }
    }
    let damaged_region = CustomRegion { digest_error: Some(ReadError::Refused("torn".to_owned())) };
    assert!(!verify("orders", &[CustomRegion { digest_error: None }, damaged_region]).await.agree);
}
