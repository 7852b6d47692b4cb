//! Jobs with delivery times. Besides the writer's short delays, some jobs are due long after the run, and so must block
//! no others. A waiting job that is deleted must be reported as lost.

use std::error::Error;
use std::time::Duration;

use futures::future::{join4, select};
use meridian_sdk::types::{Clock as _, Cursor, SystemClock, Timestamp};
use meridian_sdk::v1::get_queued_event_response::State;
use meridian_sdk::{Admin, v1};
use tokio::time::{Instant, sleep, timeout};

use crate::kafka::{self, IdempotentProducer, TopicPartition};
use crate::plan::features::Deletion;
use crate::violation::{Invariant, Violation};
use crate::workloads::content::Content;
use crate::workloads::deletion;
use crate::workloads::events::history::Reading;
use crate::workloads::events::read;
use crate::workloads::group::deployment::{CALL_TIMEOUT, Deployment};
use crate::workloads::retention::Trims;
use crate::workloads::writer::{Position, SentEvent, acknowledged_events};

/// Many of the writer's jobs wait through a whole outage.
const MAX_DELAY_MS: u64 = 20_000;
/// Longer than any jump of a clock.
const DISTANT_DELAY_MS: u64 = 6 * 60 * 60 * 1000;
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

pub struct Schedule<'a, 'b> {
    queue: &'a Deployment<'b>,
    is_compacted: bool,
    is_ordered: bool,
}

/// Call this when a worker has just received the job. A coordinator's clock may have been ahead by `clock_lead_ms`.
pub fn check_not_early(
    number: usize,
    job: &SentEvent,
    now: Timestamp,
    clock_lead_ms: u64,
) -> Option<Violation> {
    let early_ms = job.deliver_at?.0.saturating_sub(now.0);
    (early_ms > clock_lead_ms).then(|| {
        Invariant::JobsWaitForTheirTime.violated(format!("event {number} was leased {early_ms} ms early"))
    })
}

fn new_job(key: String, delay_ms: Option<u64>) -> SentEvent {
    SentEvent {
        key,
        content: Content::LargeRefund,
        deliver_at: delay_ms.map(|delay_ms| Timestamp(SystemClock.now().0 + delay_ms)),
        is_distant: delay_ms == Some(DISTANT_DELAY_MS),
        ..SentEvent::default()
    }
}

/// A delayed publish can be stored after a later one, so any other event of the key may supersede the job.
fn shares_key(sent: &[SentEvent], number: usize) -> bool {
    sent.iter().filter(|job| job.key == sent[number].key).count() > 1
}

impl<'a, 'b> Schedule<'a, 'b> {
    /// Also gives the writer's jobs delivery times.
    pub fn new(queue: &'a Deployment<'b>, is_ordered: bool) -> Self {
        let is_compacted = queue.writer.context.cluster.plan.deletion() == Some(Deletion::Compaction);
        queue.writer.max_delay_ms.set(MAX_DELAY_MS);
        Self { queue, is_compacted, is_ordered }
    }

    /// Publishes and deletes jobs during the faults. Afterwards, marks the lost ones as handled, until it is cancelled.
    pub async fn run(&self, trims: &mut Trims) {
        let writer = &self.queue.writer;
        let trim = deletion::trim_during_faults(writer, trims);
        // A job that was acknowledged any later could be due after the workers have stopped.
        let kafka = select(Box::pin(writer.context.healed()), Box::pin(self.publish_kafka_jobs()));
        Box::pin(join4(self.publish_distant_jobs(), self.supersede_jobs(), kafka, trim)).await;
        loop {
            sleep(REPORT_INTERVAL).await;
            let unhandled = self.queue.history.borrow().unhandled_events(&writer.sent());
            for (number, position) in unhandled {
                let is_superseded = self.is_compacted && shares_key(&writer.sent(), number);
                if !is_superseded && !position.is_before(&trims.requested) {
                    continue;
                }
                // The dead letter of a deleted job has no content.
                if matches!(self.state_of(position).await, Some(State::Lost | State::Dead)) {
                    let what = if is_superseded { "compacted job reported" } else { "trimmed job reported" };
                    writer.trace(what, format_args!("event {number} at {position}"));
                    self.queue.history.borrow_mut().handled.insert(number);
                }
            }
        }
    }

    async fn publish(&self, region: &str, key: String, delay_ms: Option<u64>) -> Option<(usize, Position)> {
        let publish = self.queue.writer.publish_event(region, new_job(key, delay_ms));
        timeout(CALL_TIMEOUT, Box::pin(publish)).await.ok()?
    }

    async fn publish_kafka_jobs(&self) {
        let (writer, context) = (&self.queue.writer, self.queue.writer.context);
        while context.cluster.plan.features.is_some_and(|features| features.kafka_jobs) {
            let region = context.random_region();
            let publish = async {
                match timeout(CALL_TIMEOUT, Box::pin(self.publish_kafka_job(region))).await {
                    Ok(Ok(position)) => writer.trace("Kafka job acknowledged", position),
                    error => writer.trace("Kafka job failed", format_args!("in {region}: {error:?}")),
                }
            };
            context.run_until_lost(region, Box::pin(publish)).await;
            sleep(Duration::from_millis(rand::random_range(500..2000))).await;
        }
    }

    /// Kafka's response names no lane, so the job counts as acknowledged once a reader has found its position.
    async fn publish_kafka_job(&self, region: &'static str) -> Result<Position, kafka::Error> {
        let writer = &self.queue.writer;
        let partition = TopicPartition { topic: writer.stream.clone(), index: 0 };
        let client = kafka::Client::new(writer.context, region);
        let mut producer = Box::pin(IdempotentProducer::init(client, partition)).await?;
        let delay_ms =
            if rand::random_bool(0.2) { DISTANT_DELAY_MS } else { rand::random_range(0..MAX_DELAY_MS) };
        let key = format!("kafka-{}", writer.sent().len());
        let (number, event) = writer.register_event(new_job(key, Some(delay_ms)));
        Box::pin(producer.send(event)).await?;
        let find =
            |reading: &Reading| Some(reading.events.iter().find(|event| event.number == number)?.position);
        let mut reading = Reading::new(format!("the reader of event {number}"));
        read(writer, region, &mut reading, |reading| find(reading).is_some()).await;
        let position = find(&reading).expect("the reader has found the job");
        writer.record_acknowledgement(number, position);
        Ok(position)
    }

    async fn publish_distant_jobs(&self) {
        let writer = &self.queue.writer;
        while !writer.context.is_healed() {
            // Without key order, a waiting job does not even block its own key.
            let recent_key = writer.sent().last().map(|job| job.key.clone());
            let key = recent_key.filter(|_| !self.is_ordered && !self.is_compacted);
            let key = key.unwrap_or_else(|| format!("distant-{}", writer.sent().len()));
            self.publish(writer.context.random_region(), key, Some(DISTANT_DELAY_MS)).await;
            sleep(Duration::from_millis(rand::random_range(500..5000))).await;
        }
    }

    async fn supersede_jobs(&self) {
        let writer = &self.queue.writer;
        while self.is_compacted && !writer.context.is_healed() {
            let (region, key) =
                (writer.context.random_region(), format!("superseded-{}", writer.sent().len()));
            let job = self.publish(region, key.clone(), Some(MAX_DELAY_MS)).await;
            sleep(Duration::from_millis(rand::random_range(500..2000))).await;
            if let Some((number, position)) = job
                && self.state_of(position).await == Some(State::Delayed)
            {
                writer.trace("waiting job superseded", format_args!("event {number} at {position}"));
                self.publish(region, key, None).await;
            }
        }
    }

    async fn explain(
        &self,
        admin: &Admin,
        position: Position,
    ) -> Result<v1::GetQueuedEventResponse, Box<dyn Error>> {
        let (stream, name) = (&self.queue.writer.stream, &self.queue.name);
        Ok(Box::pin(admin.queued_event(stream, name, position.lane, position.offset)).await?)
    }

    async fn state_of(&self, position: Position) -> Option<State> {
        let explain = async {
            let (admin, _) = self.queue.locate().await?;
            self.explain(&admin, position).await
        };
        let report = timeout(CALL_TIMEOUT, Box::pin(explain)).await;
        self.queue.writer.context.log(format_args!("the job at {position}: {report:?}"));
        Some(report.ok()?.ok()?.state())
    }

    /// Call this when the workers have stopped. The distant jobs must still wait, until the plan deletes them.
    pub async fn check_distant_jobs(&self, trims: &Trims) -> Result<(), Violation> {
        let writer = &self.queue.writer;
        let nothing = Cursor::start(trims.requested.stream);
        self.wait_for_reports(&trims.requested, &nothing).await?;
        let end = writer.context.within_bound("finding the end", Box::pin(writer.mark_end())).await?;
        if deletion::delete_before(writer, &end).await? {
            self.wait_for_reports(&end, &end).await?;
        }
        Ok(())
    }

    async fn wait_for_reports(&self, deletable: &Cursor, deleted: &Cursor) -> Result<(), Violation> {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        while let Err(error) = Box::pin(self.check_reports(deletable, deleted)).await {
            if Instant::now() >= deadline {
                return Err(Invariant::WaitingJobsAreAccountedFor.violated(error.to_string()));
            }
            sleep(REPORT_INTERVAL).await;
        }
        Ok(())
    }

    async fn check_reports(&self, deletable: &Cursor, deleted: &Cursor) -> Result<(), Box<dyn Error>> {
        let (writer, (admin, queue)) = (&self.queue.writer, self.queue.locate().await?);
        let counts = queue.queue_counts.ok_or("the queue has no counts")?;
        let (sent, mut reports) = (writer.sent().clone(), Vec::new());
        for (number, position) in acknowledged_events(&sent).filter(|&(number, _)| sent[number].is_distant) {
            reports.push((number, position, self.explain(&admin, position).await?));
        }
        check_distant_reports(&reports, &counts, &sent, deletable, deleted)?;
        for (_, _, report) in &reports {
            writer.count(if report.state() == State::Lost {
                "distant job reported as lost"
            } else {
                "distant job waits"
            });
        }
        Ok(())
    }
}

/// `reports` has the number, position and state of each acknowledged distant job. The jobs before `deletable` may be lost,
/// and those before `deleted` must be.
fn check_distant_reports(
    reports: &[(usize, Position, v1::GetQueuedEventResponse)],
    counts: &v1::QueueCounts,
    sent: &[SentEvent],
    deletable: &Cursor,
    deleted: &Cursor,
) -> Result<(), String> {
    let (mut waiting, mut lost) = (0_u64, 0_u64);
    for (number, position, report) in reports {
        let has_its_time = Some(Timestamp(report.until_ms)) == sent[*number].deliver_at;
        match report.state() {
            State::Delayed if has_its_time && !position.is_before(deleted) => waiting += 1,
            State::Lost if position.is_before(deletable) => lost += 1,
            _ => {
                return Err(format!(
                    "event {number} at {position} is due at {:?}: {report:?}",
                    sent[*number].deliver_at
                ));
            }
        }
    }
    let unknown = sent.iter().filter(|job| job.is_distant && job.acknowledged_at.is_none()).count() as u64;
    if !(waiting..=waiting + unknown).contains(&counts.scheduled) || counts.dropped < lost {
        return Err(format!("{waiting} jobs wait, {lost} are lost and {unknown} may be stored: {counts:?}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workloads::events::history::tests::reading;

    fn job() -> SentEvent {
        SentEvent { deliver_at: Some(Timestamp(1000)), is_distant: true, ..SentEvent::acknowledged(0) }
    }

    #[test]
    fn only_a_clock_that_was_ahead_excuses_an_early_job() {
        for (now_ms, clock_lead_ms, is_legal) in
            [(1000, 0, true), (999, 0, false), (900, 100, true), (899, 100, false)]
        {
            let found = check_not_early(0, &job(), Timestamp(now_ms), clock_lead_ms);
            assert_eq!(found.is_none(), is_legal, "{found:?}");
        }
    }

    #[test]
    fn a_distant_job_waits_or_is_counted_as_lost() {
        let cursor = |is_past_job: bool| reading(&[0][..usize::from(is_past_job)]).cursor.unwrap();
        for (state, until_ms, [scheduled, dropped], [is_deletable, is_deleted], is_legal) in [
            (State::Delayed, 1000, [1, 0], [true, false], true),
            (State::Lost, 0, [0, 1], [true, true], true),
            (State::Delayed, 999, [1, 0], [false, false], false),
            (State::Delayed, 1000, [0, 0], [false, false], false),
            (State::Delayed, 1000, [2, 0], [false, false], false),
            (State::Delayed, 1000, [1, 0], [true, true], false),
            (State::Lost, 0, [0, 1], [false, false], false),
            (State::Lost, 0, [0, 0], [true, true], false),
            (State::Done, 0, [0, 1], [true, true], false),
        ] {
            let report = v1::GetQueuedEventResponse { state: state.into(), until_ms, ..Default::default() };
            let counts = v1::QueueCounts { scheduled, dropped, ..v1::QueueCounts::default() };
            let reports = [(0, Position::at(0), report)];
            let found = check_distant_reports(
                &reports,
                &counts,
                &[job()],
                &cursor(is_deletable),
                &cursor(is_deleted),
            );
            assert_eq!(found.is_ok(), is_legal, "{state:?} with {counts:?}: {found:?}");
        }
    }
}
