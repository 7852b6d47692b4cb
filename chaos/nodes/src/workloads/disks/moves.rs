//! Restricts streams that all three regions have written, and combines that with eviction, a rollback or backups. Every
//! region that stores a stream must then serve all its acknowledged events.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join;
use meridian_sim_hosts::control::{Fault, inject};
use tokio::time::{sleep, timeout};

use super::mirrors::{DIVERGED_WRITE_TIMEOUT, Streams};
use super::{READ_TIMEOUT, SETTLING_TIME, operate, within};
use crate::context::Context;
use crate::moves::describe;
use crate::plan::StreamKind;
use crate::plan::storage::MoveScenario;
use crate::violation::Invariant::*;
use crate::violation::Violation;
use crate::workloads::events::history::{History, Reading};
use crate::workloads::events::read;
use crate::workloads::writer::POLL_INTERVAL;

const MOVE_TIMEOUT: Duration = Duration::from_secs(60);

struct MovedStreams<'a> {
    context: &'a Context,
    streams: Streams<'a>,
    regions: &'static [&'static str],
}

pub async fn run(context: &Context, scenario: MoveScenario) -> Result<(), Violation> {
    let kind = match (context.requested_kind(), scenario) {
        // An ordered stream cannot have two regions.
        (StreamKind::Ordered, MoveScenario::Repair | MoveScenario::Backup) => StreamKind::Home,
        (kind, _) => kind,
    };
    let context = &context.with_kind(kind);
    let moved = MovedStreams {
        context,
        streams: Box::pin(Streams::create(context)).await?,
        regions: context.regions(),
    };
    moved.write_and_evict(moved.regions).await;
    match scenario {
        MoveScenario::Relocation => Box::pin(moved.relocate()).await?,
        MoveScenario::Repair => Box::pin(moved.diverge_and_repair()).await?,
        MoveScenario::BucketRecovery => Box::pin(moved.recover_from_bucket()).await?,
        MoveScenario::Backup => Box::pin(moved.back_up_and_restore()).await?,
    }
    context.count(&format!("move: {scenario:?} finished"));
    Ok(())
}

impl MovedStreams<'_> {
    async fn write_and_evict(&self, regions: &[&str]) {
        self.streams.write(regions).await;
        sleep(SETTLING_TIME * if self.context.cluster.plan.tiering.is_some() { 3 } else { 1 }).await;
    }

    async fn set_regions(&self, regions: &[&'static str]) -> Result<(), Violation> {
        for stream in self.streams.names() {
            let args = format!("stream update {stream} --regions {} --yes --wait", regions.join(","));
            within(MOVE_TIMEOUT, self.context, Progress, &args, async {
                operate(self.context, Progress, &args).await.map(drop)
            })
            .await?;
        }
        Ok(())
    }

    async fn require_all(&self, regions: &[&'static str]) -> Result<(), Violation> {
        let mut readers = self.streams.readers(regions, "the reader after the move");
        self.streams.require_all(&mut readers, AcknowledgedEventsSurvive).await
    }

    /// Also requires the acknowledged offsets, and neither a gap nor a duplicate.
    async fn move_and_compare(&self, regions: &[&'static str]) -> Result<(), Violation> {
        self.set_regions(regions).await?;
        let mut readers = self.streams.readers(regions, "the reader after the move");
        self.streams.require_all(&mut readers, AcknowledgedEventsSurvive).await?;
        let replays = readers.native.into_iter().map(|(_, reading)| (reading, None)).collect();
        let history = History { live: Vec::new(), replays, deletable_before: None };
        history.check(&self.streams.writer.sent()).into_iter().next().map_or(Ok(()), Err)
    }

    /// The second region gets the evicted events from the first region's bucket, which the move then erases.
    async fn relocate(&self) -> Result<(), Violation> {
        let (context, regions) = (self.context, self.regions);
        self.move_and_compare(&regions[..1]).await?;
        self.write_and_evict(&regions[..1]).await;
        if context.kind() != StreamKind::Regional {
            self.move_and_compare(regions).await?;
            for stream in self.streams.names() {
                operate(context, Progress, &format!("stream move {stream} --to {} --yes", regions[1]))
                    .await?;
            }
        }
        self.move_and_compare(&regions[1..2]).await?;
        sleep(3 * SETTLING_TIME).await;
        let gaps = context.command(regions[1], "gap list --json").await?;
        if gaps.contains(&self.streams.writer.stream) {
            return Err(GapsAreHealed.violated(format!("{} has all events, but lists {gaps}", regions[1])));
        }
        self.move_and_compare(regions).await?;
        self.streams.write(regions).await;
        self.require_all(regions).await
    }

    /// Returns the first region's node to its snapshot.
    fn roll_back(&self) {
        let (cluster, origin) = (&self.context.cluster, &self.context.cluster.nodes[0]);
        cluster.add_to_timeline(format_args!("{} is rolled back to before the move", origin.name()));
        origin.kill();
        inject(Fault::RollBackDisk(origin.host));
    }

    async fn wait_until_moves_are_known(&self) {
        let cluster = &self.context.cluster;
        for stream in self.streams.names() {
            while describe(cluster, self.context.tenant, stream).await.is_none_or(|row| row.shards.is_none())
            {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// The custodian loses its copy while its only mirror is down, and writes to the old shards and then to the new ones.
    async fn diverge_and_repair(&self) -> Result<(), Violation> {
        let (nodes, allowed) = (&self.context.cluster.nodes, &self.regions[..2]);
        inject(Fault::SnapshotDisk(nodes[0].host));
        self.move_and_compare(allowed).await?;
        self.write_and_evict(allowed).await;
        for node in &nodes[1..] {
            node.holds.update(|holds| holds + 1);
            node.kill();
        }
        self.roll_back();
        let _ = timeout(DIVERGED_WRITE_TIMEOUT, Box::pin(self.streams.publish_to_each_partition(allowed[0])))
            .await;
        nodes[2].holds.update(|holds| holds - 1);
        let write_alone = async {
            self.wait_until_moves_are_known().await;
            self.streams.write(&allowed[..1]).await;
        };
        let _ = timeout(2 * DIVERGED_WRITE_TIMEOUT, write_alone).await;
        nodes[1].holds.update(|holds| holds - 1);
        sleep(2 * SETTLING_TIME).await;
        let repairs =
            operate(self.context, MirrorsAreRepaired, &format!("shard repair {}", allowed[0])).await?;
        self.context.count(if repairs.is_empty() {
            "mirrors: nothing had diverged"
        } else {
            "mirrors: repaired"
        });
        self.publish_uncopied_events().await?;
        self.streams.write(allowed).await;
        let mut readers = self.streams.readers(allowed, "the final reader");
        self.streams.require_all(&mut readers, MirrorsAreRepaired).await?;
        let sent = self.streams.writer.sent();
        for event in readers.native.iter().flat_map(|(_, reading)| &reading.events) {
            let acknowledged = sent[event.number].acknowledged_at;
            if let Some(at) = acknowledged.filter(|at| at.lane.origin != event.position.lane.origin) {
                let detail = format!("event {} has moved from {at} to {}", event.number, event.position);
                return Err(MirrorsAreRepaired.violated(detail));
            }
        }
        Ok(())
    }

    async fn publish_uncopied_events(&self) -> Result<(), Violation> {
        let volume = std::fs::read_dir(format!("{}/volume", self.context.cluster.nodes[0].host));
        let files =
            volume.expect("the disk is accessible").flatten().map(|file| file.path().display().to_string());
        for path in BTreeSet::from_iter(files.filter(|path| path.contains("uncopied-"))) {
            let args = format!("publish {} --with-metadata --raw --file {path}", self.streams.writer.stream);
            operate(self.context, Progress, &args).await?;
            self.context.count("move: uncopied events published");
        }
        Ok(())
    }

    /// The only region loses its copy, so that only its bucket has the events. Without one, the disk stays intact.
    async fn recover_from_bucket(&self) -> Result<(), Violation> {
        let allowed = &self.regions[..1];
        inject(Fault::SnapshotDisk(self.context.cluster.nodes[0].host));
        self.move_and_compare(allowed).await?;
        self.write_and_evict(allowed).await;
        if self.context.has_bucket(allowed[0]) {
            self.roll_back();
            self.wait_until_moves_are_known().await;
        }
        self.streams.write(allowed).await;
        self.require_all(allowed).await?;
        self.set_regions(self.regions).await?;
        self.streams.write(self.regions).await;
        self.require_all(self.regions).await
    }

    /// Incremental backups run during and after a restriction, and after the excluded region's return.
    async fn back_up_and_restore(&self) -> Result<(), Violation> {
        let (context, writer) = (self.context, &self.streams.writer);
        let directory = context.name("backups");
        let create = format!("backup create {directory}");
        operate(context, Progress, &create).await?;
        for regions in [&self.regions[..2], self.regions] {
            let backups = async {
                for _ in 0..4 {
                    self.streams.write(&regions[..1]).await;
                    operate(context, Progress, &create).await?;
                }
                Ok::<_, Violation>(())
            };
            let (moved, backed_up) = Box::pin(join(self.set_regions(regions), backups)).await;
            moved.and(backed_up)?;
            self.write_and_evict(regions).await;
            operate(context, Progress, &create).await?;
            let name = context.name(&format!("restored-in-{}", regions.len()));
            let args = format!("backup restore {directory} --stream {} --as {name}", writer.stream);
            operate(context, Progress, &args).await?;
            let mut reading = Reading::new(format!("the reader of {name}"));
            (reading.other_stream, reading.may_skip_ahead) = (Some(name), true);
            let is_complete = |reading: &Reading| self.streams.missing_events(reading).is_empty();
            let _ = timeout(READ_TIMEOUT, read(writer, regions[0], &mut reading, is_complete)).await;
            let (missing, repeated) =
                (self.streams.missing_events(&reading), reading.events.len() - reading.numbers().len());
            if !missing.is_empty() || repeated > 0 {
                let detail = format!("{} lacks the events {missing:?}, and repeats {repeated}", reading.name);
                return Err(AcknowledgedEventsSurvive.violated(detail));
            }
        }
        Ok(())
    }
}
