//! A running import. Background tasks copy events, while the caller polls it to follow leaders, add new topics and
//! partitions, sync groups and get the progress. It is safe to drop at any time.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kafka_protocol::messages::BrokerId;
use meridian_sdk::Reason;
use meridian_types::limits::event_bytes;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::copier::{Copies, copy_from};
use crate::error::unless;
use crate::groups::{GroupRow, Groups};
use crate::kafka::{Edge, Place, Topic};
use crate::notes::{Says, Source};
use crate::offset_map::KafkaOffset;
use crate::partition::{PartitionCopy, Shared};
use crate::plan::{Plan, Planner, State, TopicPlan, places};
use crate::readiness::{Facts, Phase};
use crate::{AT_ONCE, ImportError};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A partition's copied count is recorded after it has been idle for this long, which is before retention can empty it.
const REST_AFTER: Duration = Duration::from_secs(30);
/// How long a stopping import tries to record the copied counts.
const END_WITHIN: Duration = Duration::from_secs(5);

/// The progress of an import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The migration phase, which says which clients can switch.
    pub phase: Phase,
    /// Whether all events that Kafka had committed at the start, and the group positions, are copied.
    pub has_caught_up: bool,
    /// The progress of each topic, sorted by name.
    pub topics: Vec<TopicRow>,
    /// The status of each group, sorted by name.
    pub groups: Vec<GroupRow>,
    /// New topics that cannot be imported, and topics that were deleted before they were fully copied.
    pub left_out: Vec<String>,
}

/// The progress of one topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicRow {
    pub topic: String,
    /// The name of the destination stream.
    pub stream: String,
    /// The number of copied events, including those of earlier runs.
    pub copied: u64,
    /// The number of Kafka offsets not copied yet, which is an upper bound on the events.
    pub lag: u64,
    /// The part of `lag` that waits for a transaction to end.
    pub undecided: u64,
}

/// A topic that is being imported.
struct Taken {
    source: Source,
    copies: Copies,
}

impl Taken {
    /// Counts the offsets before `ends` that are not copied.
    fn missing(&self, ends: &Ends) -> u64 {
        self.copies.iter().filter_map(|copy| Some(copy.state().next.until(*ends.get(&copy.place)?))).sum()
    }
}

/// The end offset of each partition in Kafka.
type Ends = HashMap<Place, KafkaOffset>;

/// A running import.
pub struct Import {
    planner: Planner,
    taken: BTreeMap<String, Taken>,
    /// Imported topics that are no longer visible in Kafka.
    gone: BTreeSet<String>,
    left_out: BTreeSet<String>,
    groups: Groups,
    copies: watch::Sender<Copies>,
    copiers: JoinSet<ImportError>,
    brokers: BTreeSet<BrokerId>,
    /// The stable offsets to reach next, and when they were observed.
    goal: Option<(Instant, Ends)>,
    /// The observation time of the last target that was reached.
    reached: Option<Instant>,
    /// The current end offsets, and the time since which they are unchanged.
    ends: (Instant, Ends),
    /// The last known end offsets, including those of deleted topics.
    last_ends: Ends,
    /// When the next poll is due. `last_poll_at` is the time of the last successful one.
    due: Instant,
    looked: Instant,
}

impl Import {
    /// Creates the streams, and takes them over from any earlier run.
    ///
    /// # Errors
    /// [`ImportError`]. Nothing is changed if any topic has a conflict.
    pub async fn begin(Plan { topics, planner, .. }: Plan) -> Result<Self, ImportError> {
        let in_the_way = topics.iter().filter_map(|plan| match &plan.state {
            State::InTheWay(why) => Some(format!("\ntopic {}: {why}", plan.topic)),
            _ => None,
        });
        let in_the_way: String = in_the_way.collect();
        if !in_the_way.is_empty() {
            return Err(ImportError::Input(format!(
                "cannot import the following topics; nothing was changed.{in_the_way}"
            )));
        }
        let mut taken = BTreeMap::new();
        for plan in &topics {
            taken.insert(plan.topic.clone(), take(&planner, plan, None).await?);
        }
        let now = Instant::now();
        Ok(Self {
            planner,
            taken,
            gone: BTreeSet::new(),
            left_out: BTreeSet::new(),
            groups: Groups::default(),
            copies: watch::Sender::default(),
            copiers: JoinSet::new(),
            brokers: BTreeSet::new(),
            goal: None,
            reached: None,
            ends: (now, Ends::new()),
            last_ends: Ends::new(),
            due: now,
            looked: now,
        })
    }

    /// Waits for the next poll and returns the progress. The inner error says why Kafka is temporarily unavailable.
    ///
    /// # Errors
    /// [`ImportError`] if the import cannot continue.
    pub async fn next(&mut self) -> Result<Result<Progress, String>, ImportError> {
        tokio::select! {
            biased;
            Some(ended) = self.copiers.join_next() => {
                return Err(ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic())));
            }
            () = tokio::time::sleep_until(self.due.into()) => {}
        }
        let looked = Box::pin(self.look()).await;
        self.due = Instant::now() + LOOK_EVERY;
        let (since, why) = match looked {
            Ok(progress) => {
                self.looked = Instant::now();
                let troubles = self.copies.borrow().iter().filter_map(|copy| copy.state().trouble).min();
                // Ignore brief errors, such as those from a leader change.
                match troubles.filter(|(since, _)| since.elapsed() > 2 * LOOK_EVERY) {
                    Some(trouble) => trouble,
                    None => return Ok(Ok(progress)),
                }
            }
            Err(ImportError::Unreachable(why)) => (self.looked, why),
            Err(error) => return Err(error),
        };
        if since.elapsed() > self.planner.shared.patience {
            let waited = since.elapsed().as_secs();
            return Err(ImportError::Unreachable(format!(
                "{why}; gave up after {waited} s. Run the same command again to resume"
            )));
        }
        Ok(Err(why))
    }

    /// Stops the import and records the copied counts. A failure to record has the same effect as a kill, and a later
    /// run reports it if it matters.
    pub async fn end(self) {
        let copies = self.all();
        copies.iter().for_each(|copy| copy.end());
        let rests: Vec<_> = copies.iter().map(|copy| copy.rest(Duration::ZERO)).collect();
        let rests = stream::iter(rests).buffer_unordered(AT_ONCE).count();
        let _ = tokio::time::timeout(END_WITHIN, rests).await;
    }

    fn all(&self) -> Copies {
        self.taken.values().flat_map(|taken| taken.copies.iter().cloned()).collect()
    }

    /// Takes the messages for the user that have accumulated since the last call.
    pub fn remarks(&self) -> Vec<String> {
        self.planner.remarks()
    }

    async fn look(&mut self) -> Result<Progress, ImportError> {
        let shared = Arc::clone(&self.planner.shared);
        check_streams(&shared, &self.taken).await?;
        let there = shared.kafka.topics().await?;
        // Update leaders first, so that a new topic that is not ready delays no other.
        self.follow(&there)?;
        if self.take_new(&there).await? {
            self.follow(&there)?;
        }
        let copies = self.copies.borrow().clone();
        let led: Vec<_> = copies.iter().map(|copy| (copy.place.clone(), copy.state().leader)).collect();
        note_edges(&shared, &copies).await?;
        let now = Instant::now();
        // Read the ends before the stable offsets, or events that arrive in between would appear uncommitted.
        let ends = shared.kafka.edges(&led, Edge::End).await?;
        let stable = shared.kafka.edges(&led, Edge::Stable).await?;
        self.last_ends.extend(ends.clone());
        if self.ends.1 != ends {
            self.ends = (now, ends.clone());
        }
        // Update the target before syncing groups, so that their positions cover everything that was reached.
        let has_reached = |goal: &Ends| {
            copies.iter().all(|copy| goal.get(&copy.place).is_some_and(|end| *end <= copy.state().next))
        };
        let is_of_all = |goal: &Ends| copies.iter().all(|copy| goal.contains_key(&copy.place));
        match &self.goal {
            _ if has_reached(&stable) => (self.reached, self.goal) = (Some(now), Some((now, stable.clone()))),
            Some((at, goal)) if has_reached(goal) => {
                (self.reached, self.goal) = (Some(*at), Some((now, stable.clone())))
            }
            Some((_, goal)) if is_of_all(goal) => {}
            _ => self.goal = Some((now, stable.clone())),
        }

        let choice = &self.planner.choice;
        let in_kafka = if choice.no_groups {
            Vec::new()
        } else {
            shared.kafka.groups(|name| choice.has_group(name)).await?
        };
        shared.journal.refresh().await?;
        copies.iter().try_for_each(|copy| shared.journal.check_own((&copy.stream, copy.lane.stream)))?;
        let by_place = copies.iter().map(|copy| (&copy.place, (copy, ends[&copy.place]))).collect();
        let groups = self.groups.copy(&shared, choice, in_kafka, &by_place).await?;

        let topics: Vec<TopicRow> =
            self.taken.iter().map(|(name, taken)| row(name, taken, &stable, &ends)).collect();
        let facts = Facts {
            behind: self.reached.map(|reached| now - reached),
            lag: topics.iter().map(|topic| topic.lag).sum(),
            quiet: now - self.ends.0,
            has_readers: groups.iter().any(GroupRow::holds_publishers),
        };
        let cut_short = self.gone.iter().filter(|name| self.taken[*name].missing(&self.last_ends) > 0);
        let left_out = self.left_out.iter().chain(cut_short).cloned().collect();
        Ok(Progress { phase: facts.phase(), has_caught_up: self.reached.is_some(), topics, groups, left_out })
    }

    /// Points each partition at its current leader, and starts a task for each new broker.
    fn follow(&mut self, there: &BTreeMap<String, Topic>) -> Result<(), ImportError> {
        let shared = &self.planner.shared;
        let mut all = Copies::new();
        for (name, taken) in &self.taken {
            let Some(topic) = there.get(name) else {
                if self.gone.insert(name.clone()) {
                    shared.remark(of_gone(name, taken.missing(&self.last_ends)));
                }
                continue;
            };
            self.gone.remove(name);
            if let Some(why) = taken.source.differs(&topic.source) {
                return Err(ImportError::Input(format!(
                    "cannot resume the import of topic {name}, because {why}; delete the stream, or \
                     choose another stream with --rename {name}=NAME"
                )));
            }
            for (at, copy) in taken.copies.iter().enumerate() {
                copy.follow(topic.leaders.get(at).copied().flatten());
                all.push(Arc::clone(copy));
            }
        }
        let leaders: BTreeSet<BrokerId> = all.iter().filter_map(|copy| copy.state().leader).collect();
        self.copies.send_replace(all);
        for broker in leaders.into_iter().filter(|broker| self.brokers.insert(*broker)) {
            self.copiers.spawn(copy_from(Arc::clone(shared), broker, self.copies.subscribe()));
        }
        Ok(())
    }

    /// Starts importing new topics and partitions. Returns whether there were any.
    async fn take_new(&mut self, there: &BTreeMap<String, Topic>) -> Result<bool, ImportError> {
        let (planner, mut has_more) = (&self.planner, false);
        self.left_out.retain(|name| there.contains_key(name));
        for (name, topic) in there {
            let before = self.taken.get(name);
            let is_known = before.is_some_and(|taken| taken.copies.len() >= topic.leaders.len());
            if is_known || self.left_out.contains(name) || !planner.wants(topic) {
                continue;
            }
            let plan = planner.look(topic, there).await?;
            match &plan.state {
                State::InTheWay(why) if before.is_some() => {
                    return Err(ImportError::Input(format!("topic {name}: {why}")));
                }
                State::InTheWay(why) => {
                    planner.shared.remark(format!("skipping new topic {name}: {why}"));
                    self.left_out.insert(name.clone());
                }
                _ => {
                    planner.shared.remark(match before {
                        Some(_) => format!("topic {name} now has {} partitions", plan.partitions),
                        None => format!("importing new topic {name}"),
                    });
                    let taken = take(planner, &plan, before).await?;
                    self.taken.insert(name.clone(), taken);
                    has_more = true;
                }
            }
        }
        Ok(has_more)
    }
}

fn of_gone(topic: &str, missing: u64) -> String {
    let rest = match missing {
        0 => "all of the topic's known events were copied and remain in the stream".to_owned(),
        _ => {
            format!(
                "{missing} of the topic's known offsets were not copied; the copied events remain in the stream"
            )
        }
    };
    format!("topic {topic} is no longer visible in Kafka: {rest}")
}

/// Fails if a destination stream was deleted or recreated, which would go unnoticed while no events are stored.
async fn check_streams(shared: &Shared, taken: &BTreeMap<String, Taken>) -> Result<(), ImportError> {
    let admin = shared.client.admin();
    let listed: BTreeSet<u64> = admin.list_streams().await?.into_iter().map(|row| row.id).collect();
    for taken in taken.values() {
        let Some(copy) = taken.copies.first() else { continue };
        let id = copy.lane.stream.0;
        if listed.contains(&id) {
            continue;
        }
        if unless(Reason::StreamNotFound, admin.get_stream(&copy.stream).await)?
            .is_none_or(|row| row.id != id)
        {
            return Err(ImportError::Refused(format!(
                "stream {} was deleted, along with the events copied from topic {}. Run the same command \
                 again to copy the topic from the start, or exclude the topic",
                copy.stream, copy.place.topic
            )));
        }
    }
    Ok(())
}

/// Records the start offsets of new partitions, and the copied counts of idle ones.
async fn note_edges(shared: &Shared, copies: &Copies) -> Result<(), ImportError> {
    let new: Vec<_> = copies.iter().filter(|copy| !copy.has_begun()).collect();
    let led: Vec<_> = new.iter().map(|copy| (copy.place.clone(), copy.state().leader)).collect();
    let starts = shared.kafka.edges(&led, Edge::Start).await?;
    let begins: Vec<_> = new.iter().map(|copy| copy.begin(starts[&copy.place])).collect();
    stream::iter(begins).buffer_unordered(AT_ONCE).try_collect::<Vec<()>>().await?;
    let rests: Vec<_> = copies.iter().map(|copy| copy.rest(REST_AFTER)).collect();
    stream::iter(rests).buffer_unordered(AT_ONCE).try_collect::<Vec<()>>().await?;
    Ok(())
}

/// Prepares a topic's stream, and opens a copier for each partition that this run does not have yet.
async fn take(planner: &Planner, plan: &TopicPlan, before: Option<&Taken>) -> Result<Taken, ImportError> {
    let (shared, source) = (&planner.shared, plan.source.clone());
    let id = planner.prepare(plan).await?;
    if before.is_none() {
        shared.journal.note((&plan.stream, id), Says::Takes(source.clone())).await?;
    }
    let latest = shared.client.latest(&plan.stream).await?;
    let mut copies = before.map(|taken| taken.copies.clone()).unwrap_or_default();
    let opened = places(&plan.topic).take(plan.partitions as usize).skip(copies.len());
    let most = event_bytes(&plan.settings.labels);
    let opened =
        opened.map(|place| PartitionCopy::open(shared, (place, source.id), (&plan.stream, &latest), most));
    let opened: Copies = stream::iter(opened).buffered(AT_ONCE).try_collect().await?;
    copies.extend(opened);
    Ok(Taken { source, copies })
}

fn row(topic: &str, taken: &Taken, stable: &Ends, ends: &Ends) -> TopicRow {
    let mut row = TopicRow { topic: topic.to_owned(), ..TopicRow::default() };
    for copy in &taken.copies {
        let state = copy.state();
        row.stream.clone_from(&copy.stream);
        row.copied += state.tail.copied;
        if let (Some(stable), Some(end)) = (stable.get(&copy.place), ends.get(&copy.place)) {
            row.lag += state.next.until(*end);
            row.undecided += state.next.max(*stable).until(*end);
        }
    }
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_missing_of_a_deleted_topic_is_named() {
        assert!(
            of_gone("t", 7).contains("7 of the topic's known offsets")
                && !of_gone("t", 7).contains("were copied and remain")
        );
        assert!(of_gone("t", 0).contains("were copied and remain"));
    }
}
