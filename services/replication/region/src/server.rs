//! Receives and dispatches messages from the region's other nodes.

use std::pin::Pin;
use std::time::Duration;

use futures::Stream;
use meridian_batch::{BatchView, Producer, Sequence};
use meridian_mirror::DurableMark;
use meridian_shard::{Publish, PublishError, Reject, RequestId, ShardHost, Totals};
use meridian_types::{LeaderEpoch, NodeId, Partition, RegionName, Seq, StreamId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use v1::word::Word;

use crate::convert::{self, BadWord, answer_from_wire, answer_to_wire};
use crate::elections;
use crate::gaps;
use crate::inputs::Event;
use crate::peer_connection::STREAMS;
use crate::region::{Heard, Region};

/// How often to recheck the volume's queue while it exceeds `replication_bytes`.
const FULL_PAUSE: Duration = Duration::from_millis(1);

/// The gRPC service for the region's other nodes.
#[derive(Clone)]
pub struct RegionServer(Region);

impl RegionServer {
    pub fn new(region: Region) -> Self {
        Self(region)
    }

    /// Returns the tonic service, with a message size limit that fits a batch.
    pub fn into_service(self) -> v1::region_service_server::RegionServiceServer<Self> {
        v1::region_service_server::RegionServiceServer::new(self)
            .max_decoding_message_size(crate::peer_connection::WORD_BYTES)
            .max_encoding_message_size(crate::peer_connection::WORD_BYTES)
    }
}

#[tonic::async_trait]
impl v1::region_service_server::RegionService for RegionServer {
    type SpeakStream = Pin<Box<dyn Stream<Item = Result<v1::Hello, Status>> + Send>>;

    async fn speak(
        &self,
        request: Request<Streaming<v1::Word>>,
    ) -> Result<Response<Self::SpeakStream>, Status> {
        let (_, extensions, mut words) = request.into_parts();
        let Some(Word::Hello(hello)) = words.message().await?.and_then(|word| word.word) else {
            return Err(ApiError::new(Reason::InvalidArgument, "the first message is not a Hello").into());
        };
        let node = self.0.meet(&hello, &extensions)?;
        if self.0.0.host.get().is_none() {
            let error = ApiError::new(Reason::NotReady, "this node has not opened its shards yet");
            return Err(error.retry_after(Duration::from_millis(100)).into());
        }
        let (answers, stream) = mpsc::channel(1);
        let _ = answers.send(Ok(self.0.0.me.to_hello())).await;
        let region = self.0.clone();
        region.0.heard_over.begin(node);
        tokio::spawn(async move {
            region.0.ask_again(node);
            let ended = tokio::select! {
                ended = listen(&region, node, words) => ended,
                () = region.0.closed.cancelled() => Err("this node is shutting down".to_owned()),
            };
            let others = region.0.heard_over.end(node);
            if ended.is_ok() && others >= STREAMS {
                // The stream ended cleanly after the peer replaced it with a new one.
                return;
            }
            let why = ended.err().unwrap_or_else(|| "the connection was closed".to_owned());
            tracing::info!(%node, why, "a node in this region closed its connection");
            region.0.forwards.lost(node);
            let _ = region.0.events.send(Event::Suspect(node));
            drop(answers);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

/// Handles a peer's messages until the stream ends or breaks.
async fn listen(region: &Region, node: NodeId, mut words: Streaming<v1::Word>) -> Result<(), String> {
    loop {
        let word = match words.message().await {
            Ok(Some(v1::Word { word: Some(word) })) => word,
            // A message type from a newer build.
            Ok(Some(v1::Word { word: None })) => continue,
            Ok(None) => return Ok(()),
            Err(status) => return Err(status.message().to_owned()),
        };
        hear(region, node, word).await.map_err(|BadWord(why)| why)?;
    }
}

async fn hear(region: &Region, node: NodeId, word: Word) -> Result<(), BadWord> {
    let inner = &region.0;
    let Some(host) = inner.host.get() else { return Ok(()) };
    match word {
        Word::Hello(_) => return Err(BadWord("received a second Hello".to_owned())),
        Word::Replica(word) => {
            if matches!(word.word, Some(v1::replica_word::Word::Frames(_))) {
                // The volume's queue is unbounded, so apply backpressure here.
                while host.queued_bytes() > inner.config.replication_bytes {
                    tokio::time::sleep(FULL_PAUSE).await;
                }
            }
            let (shard, message) = convert::replica_from_wire(word)?;
            if let Some(handle) = host.get(shard) {
                handle.said(node, message).await;
            }
        }
        Word::Heartbeat(heartbeat) => {
            let catalog = heartbeat.catalog;
            let abreast =
                heartbeat.abreast.iter().filter_map(|region| RegionName::new(region.as_str()).ok()).collect();
            let kafka = Some(heartbeat.kafka.clone()).filter(|address| !address.is_empty());
            let heartbeat = convert::heartbeat_from_wire(&heartbeat)?;
            if heartbeat.node == node {
                let (at, full) = (Instant::now(), heartbeat.full);
                inner.heard(node, Heard { at, full, catalog, abreast, kafka });
                let _ = inner.events.send(Event::Heard(heartbeat));
            }
        }
        Word::Suspect(suspect) => drop(inner.events.send(Event::Suspect(NodeId(suspect)))),
        Word::Fence(fence) => {
            let wanted = fence
                .shards
                .iter()
                .map(|fence| Ok((convert::shard(fence.shard.as_ref())?, LeaderEpoch(fence.epoch))));
            let wanted: Vec<_> = wanted.collect::<Result<_, BadWord>>()?;
            let region = region.clone();
            tokio::spawn(async move {
                let answers = elections::fence(&region, wanted).await;
                let me = &region.0.me;
                region.0.say(node, Word::Fenced(convert::fenced_to_wire(me.node, me.boot, &answers)));
            });
        }
        Word::Fenced(fenced) => {
            let answers = convert::fenced_from_wire(&fenced)?;
            let boot = meridian_types::Boot(fenced.boot);
            let _ = inner.events.send(Event::Fenced { node, boot, answers });
        }
        Word::Tell(told) => {
            for (shard, election) in convert::told_from_wire(&told)? {
                elections::tell(region, shard, election).await;
            }
        }
        Word::Publish(publish) => take(region, host, node, publish).await,
        Word::Published(answer) => {
            let id = answer.id;
            inner.forwards.answered(node, id, answer_from_wire(answer));
        }
        Word::Durable(durable) => note_durable(region, durable)?,
        Word::Gaps(told) => {
            let (region, told) = (region.clone(), gaps::of_wire(&told));
            tokio::task::spawn_blocking(move || region.gaps().add(told));
        }
    }
    Ok(())
}

/// Enqueues a forwarded batch at its shard in message order, and sends the result asynchronously.
async fn take(region: &Region, host: &ShardHost, from: NodeId, publish: v1::ForwardPublish) {
    let id = publish.id;
    let begun = match read(publish) {
        Ok(publish) => match host.home_shard(publish.stream, publish.partition) {
            Some(shard) if region.has_recovered(shard.id) => shard.begin_publish(publish).await,
            _ => Err(PublishError::Rejected(Reject::NotLeader)),
        },
        Err(()) => Err(PublishError::Rejected(Reject::NotLeader)),
    };
    let region = region.clone();
    tokio::spawn(async move {
        let answer = match begun {
            Ok(answer) => answer.await.ok(),
            Err(PublishError::Rejected(reject)) => Some(Err(reject)),
            Err(PublishError::Stopped) => None,
        };
        region.0.say(from, Word::Published(answer_to_wire(id, answer)));
    });
}

/// Extracts what the shard needs from a batch that the forwarding node has already validated.
fn read(publish: v1::ForwardPublish) -> Result<Publish, ()> {
    let view = BatchView::new(&publish.batch).map_err(drop)?;
    let events = u32::try_from(view.records_count()).map_err(drop)?;
    let producer = Sequence::new(view.base_sequence()).filter(|_| view.producer_id().is_some());
    let producer =
        producer.map(|sequence| Producer { id: view.producer_id(), epoch: view.producer_epoch(), sequence });
    Ok(Publish {
        request: RequestId(0),
        tenant: TenantId(publish.tenant),
        stream: StreamId(publish.stream_id),
        partition: Partition(publish.partition),
        events,
        producer,
        choice: publish.choice.map(convert::choice_from_wire),
        batch: publish.batch,
    })
}

fn note_durable(region: &Region, durable: v1::RegionDurable) -> Result<(), BadWord> {
    let name = RegionName::new(durable.region).map_err(|error| BadWord(error.to_string()))?;
    let mark = durable.mark.ok_or_else(|| BadWord("the peer message has no mark".to_owned()))?;
    let shard = convert::shard(mark.shard.as_ref())?;
    let hosting = (mark.hosting_incarnation, LeaderEpoch(mark.leader_epoch));
    let totals = Totals { events: mark.events, bytes: mark.bytes };
    region.0.board.report(shard, &name, DurableMark { seq: Seq(mark.seq), totals, hosting });
    Ok(())
}
