//! A small Kafka client that routes and retries requests as the Java client does, with shorter timeouts.

mod connection;
mod consumer;
mod idempotent;
mod producer;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{FindCoordinatorRequest, JoinGroupRequest, MetadataRequest, TopicName};
use kafka_protocol::protocol::{Request, StrBytes};
use tokio::time::{Instant, sleep, timeout};

use self::connection::Connection;
pub use self::consumer::{EARLIEST_TIMESTAMP, Member};
pub use self::idempotent::IdempotentProducer;
pub use self::producer::Producer;
use crate::context::Context;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// JoinGroup waits for a rebalance, and for a global group to move to the member's region.
const JOIN_TIMEOUT: Duration = Duration::from_secs(12);
pub const RETRY_BACKOFF: Duration = Duration::from_millis(300);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Broker(#[from] ResponseError),
    #[error(transparent)]
    Network(#[from] io::Error),
    #[error("malformed response: {0}")]
    Malformed(String),
}

impl Error {
    fn malformed(cause: impl Display) -> Self {
        Self::Malformed(cause.to_string())
    }

    /// The client returns a retriable error only after its retries have timed out.
    pub fn is_retriable(&self) -> bool {
        match self {
            Self::Broker(error) => error.is_retriable() || *error == ResponseError::ConcurrentTransactions,
            Self::Network(_) => true,
            Self::Malformed(_) => false,
        }
    }

    /// Whether the producer can still abort its transaction. Otherwise, it is fenced or cannot reach its region.
    pub fn is_abortable(&self) -> bool {
        use ResponseError::{InvalidProducerIdMapping, InvalidTxnState, ProducerFenced};
        !self.is_retriable()
            && !matches!(self, Self::Broker(ProducerFenced | InvalidProducerIdMapping | InvalidTxnState))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TopicPartition {
    pub topic: String,
    pub index: i32,
}

impl TopicPartition {
    fn topic_name(&self) -> TopicName {
        TopicName(self.topic.clone().into())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Leader(TopicPartition),
    /// The preferred read replica, or the leader until a broker names one.
    ReadReplica(TopicPartition),
    GroupCoordinator(StrBytes),
    TransactionCoordinator(StrBytes),
}

/// A client that bootstraps from one region, and follows its brokers to any other. It has at most one request in flight.
pub struct Client<'a> {
    context: &'a Context,
    pub region: &'static str,
    /// The client's zone (`client.rack`).
    pub rack: Option<char>,
    routes: BTreeMap<Target, SocketAddr>,
    connections: BTreeMap<SocketAddr, Connection>,
    /// Set when a request gets no response, so that a broker may still execute it later.
    has_unanswered_request: bool,
}

impl<'a> Client<'a> {
    pub fn new(context: &'a Context, region: &'static str) -> Self {
        Self {
            context,
            region,
            rack: context
                .cluster
                .plan
                .zones
                .as_ref()
                .and_then(|zones| zones.layout.chars().nth(rand::random_range(0..zones.layout.len()))),
            routes: BTreeMap::new(),
            connections: BTreeMap::new(),
            has_unanswered_request: false,
        }
    }

    /// Sends a request, and repeats it unchanged after retriable errors, for up to twice its timeout. Under
    /// `--survive region`, it waits out any outage, unless its own region is lost.
    async fn request<R: Request>(
        &mut self,
        target: Target,
        version: i16,
        request: &R,
        error_code: fn(&R::Response) -> i16,
    ) -> Result<R::Response, Error> {
        let deadline = Instant::now() + 2 * request_timeout::<R>();
        loop {
            let attempt = Box::pin(async {
                let broker = self.route(&target).await?;
                let response = self.call(broker, version, request).await;
                self.has_unanswered_request |= response.is_err();
                let response = response?;
                check(error_code(&response)).map(|()| response)
            });
            let error = match attempt.await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let name = std::any::type_name::<R>().rsplit("::").next().unwrap_or_default();
            self.context.log(format!("{name} to {target:?} in {} failed: {error}", self.region));
            if !matches!(
                error,
                Error::Broker(ResponseError::ConcurrentTransactions | ResponseError::UnstableOffsetCommit)
            ) {
                self.routes.remove(&target);
            }
            let has_time = self.context.is_surviving() || Instant::now() < deadline;
            if !error.is_retriable() || !has_time || self.context.cluster.is_lost(self.region) {
                return Err(error);
            }
            self.context.count(&format!("kafka: {name} retried"));
            sleep(RETRY_BACKOFF).await;
        }
    }

    async fn route(&mut self, target: &Target) -> Result<SocketAddr, Error> {
        if let Some(broker) = self.routes.get(target) {
            return Ok(*broker);
        }
        let brokers = self.context.kafka_brokers(self.region);
        let bootstrap = brokers[rand::random_range(0..brokers.len())];
        let (host, port) = match target {
            Target::Leader(partition) | Target::ReadReplica(partition) => {
                self.find_leader(bootstrap, partition).await?
            }
            Target::GroupCoordinator(key) | Target::TransactionCoordinator(key) => {
                let key_type = i8::from(matches!(target, Target::TransactionCoordinator(_)));
                let request = FindCoordinatorRequest::default().with_key(key.clone()).with_key_type(key_type);
                let response = self.call(bootstrap, 3, &request).await?;
                check(response.error_code)?;
                (response.host, response.port)
            }
        };
        let broker = format!("{host}:{port}").parse::<SocketAddr>().map_err(Error::malformed)?;
        self.routes.insert(target.clone(), broker);
        Ok(broker)
    }

    async fn find_leader(
        &mut self,
        bootstrap: SocketAddr,
        partition: &TopicPartition,
    ) -> Result<(StrBytes, i32), Error> {
        let topic = MetadataRequestTopic::default().with_name(Some(partition.topic_name()));
        let request =
            MetadataRequest::default().with_topics(Some(vec![topic])).with_allow_auto_topic_creation(false);
        let response = self.call(bootstrap, 9, &request).await?;
        let topic = &response.topics[0];
        check(topic.error_code)?;
        let listed = topic.partitions.iter().find(|listed| listed.partition_index == partition.index);
        let leader = listed
            .and_then(|listed| response.brokers.iter().find(|broker| broker.node_id == listed.leader_id));
        let leader = leader.ok_or(ResponseError::LeaderNotAvailable)?;
        Ok((leader.host.clone(), leader.port))
    }

    /// Makes one attempt. The connection is closed if the attempt fails or is cancelled.
    async fn call<R: Request>(
        &mut self,
        broker: SocketAddr,
        version: i16,
        request: &R,
    ) -> Result<R::Response, Error> {
        let exchange = Box::pin(async {
            let mut connection = match self.connections.remove(&broker) {
                Some(connection) => connection,
                None => Connection::open(broker, self.context.api_key()).await?,
            };
            let response = connection.call(version, request).await?;
            self.connections.insert(broker, connection);
            Ok::<_, Error>(response)
        });
        timeout(request_timeout::<R>(), exchange).await.map_err(io::Error::from)?
    }
}

fn request_timeout<R: Request>() -> Duration {
    if R::KEY == JoinGroupRequest::KEY { JOIN_TIMEOUT } else { REQUEST_TIMEOUT }
}

fn check(error_code: i16) -> Result<(), Error> {
    ResponseError::try_from_code(error_code).map_or(Ok(()), |error| Err(error.into()))
}

/// Returns the code that caused a request to fail, or 0.
fn first_error(codes: impl Iterator<Item = i16>) -> i16 {
    codes
        .filter(|code| *code != 0)
        .min_by_key(|code| *code == ResponseError::OperationNotAttempted.code())
        .unwrap_or(0)
}
