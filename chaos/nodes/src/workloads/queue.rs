//! A regional or global work queue with a dead-letter stream. Workers finish, retry and abandon jobs, and some jobs
//! always fail.

mod leases;
mod schedule;
mod worker;

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;

use futures::future::{join, select};
use meridian_sdk::types::Cursor;
use meridian_sdk::{ConsumerOptions, Item, StartFrom};
use tokio::time::{sleep, timeout};

use self::schedule::Schedule;
use super::content::Verdict;
use super::deletion;
use super::events::cursor_at_cut;
use super::group::deployment::{Deployment, Instance};
use super::retention::Trims;
use super::writer::{POLL_INTERVAL, Position, SentEvent};
use crate::context::Context;
use crate::violation::{Invariant, Violation};

const MAX_ATTEMPTS: u32 = 4;
const SOURCE_HEADERS: [&str; 2] = ["meridian-dead-lane", "meridian-dead-offset"];
/// Marks a dead letter without content, because its job was deleted.
const LEFT_OUT_HEADER: &str = "meridian-dead-left-out";

struct DeadLetter {
    number: usize,
    /// The position in the dead-letter stream.
    position: Position,
    /// The values of `SOURCE_HEADERS`. An event that was stored twice is two jobs, with different sources.
    source: Vec<u8>,
}

fn always_fails(number: usize) -> bool {
    number % 4 == 1
}

pub async fn run(context: &Context) -> Result<Vec<Violation>, Violation> {
    let dead_stream = context.name("dead");
    let home = context.regions()[0];
    // The setting cannot be switched on for a tenant that has an ordinary stream.
    let needs_home = context.cluster.plan.survives && !context.is_surviving();
    let flag = if needs_home { format!("--home {home}") } else { String::new() };
    context.command(home, &format!("stream create {dead_stream} --partitions 1 {flag}")).await?;
    let is_ordered = rand::random_bool(0.35);
    let options = format!(
        "--lease 2s --max-attempts {MAX_ATTEMPTS} --retry-backoff 200ms --dead-letter-stream {dead_stream} \
         --ordered-by-key={is_ordered}"
    );
    let has_delivery_times = context.cluster.plan.has_delivery_times();
    let stream_flags = if has_delivery_times { deletion::stream_flags(context) } else { String::new() };
    let queue = Deployment::create(context, "queue", &stream_flags, &options).await?;
    let mut schedule = None;
    if has_delivery_times {
        let trims = Trims::new(&queue.writer.end_of(&queue.writer.stream).await);
        schedule = Some((Schedule::new(&queue, is_ordered), trims));
    }
    if queue.is_global && context.cluster.plan.majority_lease {
        let args = format!("queue update {} {} --majority-lease", queue.writer.stream, queue.name);
        context.command(home, &args).await?;
        queue.writer.trace("majority lease enabled", home);
    }
    context.ready().await;
    let (end, mut letters) = (OnceCell::new(), Vec::new());
    let leases = RefCell::new(Vec::new());
    let workers = async {
        let run = Box::pin(queue.run(async |instance: Instance| {
            if let Err(error) = Box::pin(worker::run(&queue, instance, &leases)).await {
                queue.writer.trace("worker failed", format_args!("in {}: {error}", instance.region));
            }
        }));
        match &mut schedule {
            Some((schedule, trims)) => _ = select(run, Box::pin(schedule.run(trims))).await,
            None => run.await,
        }
        let cursor = queue.writer.end_of(&dead_stream).await;
        end.set(cursor).expect("the end is set once");
    };
    let work = Box::pin(join(workers, read_dead_letters(&queue, &dead_stream, &end, &mut letters)));
    let mut progress = context.within_bound("the work queue", work).await.map(drop);
    if let (true, Some((schedule, trims))) = (progress.is_ok(), &schedule) {
        progress = Box::pin(schedule.check_distant_jobs(trims)).await;
    }
    let (mut leases, sent, may_repeat) = (leases.take(), queue.writer.sent(), queue.may_repeat_work());
    if may_repeat {
        leases.clear();
    }
    let shared = leases::check_ownership(&leases, &sent, is_ordered, context.has_clock_jumps());
    let reordered = leases::check_key_order(&leases, &sent).filter(|_| is_ordered);
    shared.into_iter().chain(reordered).for_each(|violation| queue.writer.report(violation));
    let skipped = queue.history.borrow().skipped_events(&sent);
    if let Some(detail) = check_dead_letters(&letters, &skipped, may_repeat) {
        queue.writer.report(Invariant::FailedJobsBecomeDeadLetters.violated(detail));
    }
    Ok(queue.finish(progress))
}

/// Starts when the faults have ended, and reads until `end` is known and reached.
async fn read_dead_letters(
    queue: &Deployment<'_>,
    stream: &str,
    end: &OnceCell<Cursor>,
    letters: &mut Vec<DeadLetter>,
) {
    let writer = &queue.writer;
    writer.context.healed().await;
    let client = &writer.clients[writer.context.random_region()];
    let mut consumer = client.consumer(stream, ConsumerOptions::default()).expect("the name is valid");
    while !consumer.cursor().zip(end.get()).is_some_and(|(cursor, end)| cursor.has_reached(end)) {
        match timeout(POLL_INTERVAL, Box::pin(consumer.next())).await {
            Ok(Ok(Item::Event(event))) => {
                let is_empty = event.headers.iter().any(|header| header.key == LEFT_OUT_HEADER);
                if is_empty && writer.context.cluster.plan.deletion().is_some() {
                    writer.count("dead letter of a deleted job read");
                    continue;
                }
                let Some(number) = writer.identify(event.key.as_deref(), event.value.as_deref()) else {
                    continue;
                };
                writer.trace("dead letter read", format_args!("event {number} in lane {}", event.lane));
                match writer.sent()[number].content.verdict() {
                    Verdict::Match => {}
                    Verdict::Failure => writer.count("filter failure dead-lettered"),
                    Verdict::NoMatch => writer.report(
                        Invariant::FiltersAreExact
                            .violated(format!("event {number} does not match, but has a dead letter")),
                    ),
                }
                let headers =
                    event.headers.into_iter().filter(|header| SOURCE_HEADERS.contains(&header.key.as_str()));
                let source = headers.filter_map(|header| header.value).flatten().collect();
                let position = Position { lane: event.lane, offset: event.offset };
                letters.push(DeadLetter { number, position, source });
                queue.history.borrow_mut().handled.insert(number);
            }
            Ok(Err(error)) => {
                if let Some(cut) = cursor_at_cut(writer.context, &error) {
                    rewind_dead_letters(
                        letters,
                        &mut queue.history.borrow_mut().handled,
                        &writer.sent(),
                        &cut,
                    );
                    let options =
                        ConsumerOptions { from: StartFrom::Cursor(cut), ..ConsumerOptions::default() };
                    consumer = client.consumer(stream, options).expect("the name is valid");
                }
                writer.trace("read failed", error);
                sleep(POLL_INTERVAL).await;
            }
            _ => {}
        }
    }
}

/// Forgets the dead letters past a cut, which must arrive again as late events.
fn rewind_dead_letters(
    letters: &mut Vec<DeadLetter>,
    handled: &mut BTreeSet<usize>,
    sent: &[SentEvent],
    cut: &Cursor,
) {
    letters.retain(|letter| letter.position.is_before(cut));
    // A worker may have finished any other job.
    let must_fail =
        |number: usize| always_fails(number) || sent[number].content.verdict() == Verdict::Failure;
    handled.retain(|&number| !must_fail(number) || letters.iter().any(|letter| letter.number == number));
}

/// Describes a dead letter that is missing or duplicated. `skipped` lists the jobs that are neither finished nor dead.
fn check_dead_letters(
    letters: &[DeadLetter],
    skipped: &[(usize, Position)],
    may_repeat: bool,
) -> Option<String> {
    if let Some((number, position)) = skipped.iter().find(|(number, _)| always_fails(*number)) {
        return Some(format!("event {number} at {position} always fails, but has no dead letter"));
    }
    let mut distinct = BTreeSet::new();
    let duplicate =
        letters.iter().find(|&letter| !may_repeat && !distinct.insert((letter.number, &letter.source)))?;
    Some(format!("event {} has more than one dead letter", duplicate.number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_letter_past_a_cut_must_be_read_again() {
        let letter =
            |number, offset| DeadLetter { number, position: Position::at(offset), source: Vec::new() };
        let (mut letters, mut handled) = (vec![letter(1, 0), letter(5, 1)], BTreeSet::from([1, 2, 5]));
        let Position { lane, offset } = Position::at(1);
        let mut cut = Cursor::start(lane.stream);
        cut.set(lane.origin, lane.partition, offset);
        rewind_dead_letters(&mut letters, &mut handled, &[0; 6].map(SentEvent::acknowledged), &cut);
        assert_eq!((letters.len(), handled), (1, BTreeSet::from([1, 2])));
    }

    #[test]
    fn reports_missing_and_duplicate_dead_letters() {
        for (sources, skipped_number, may_repeat, is_legal) in [
            ([0_u8, 1], 12, false, true),
            ([0, 0], 12, true, true),
            ([0, 0], 12, false, false),
            ([0, 1], 13, true, false),
        ] {
            let letters = sources.map(|source| DeadLetter {
                number: 3,
                position: Position::at(0),
                source: vec![source],
            });
            let detail = check_dead_letters(&letters, &[(skipped_number, Position::at(0))], may_repeat);
            assert_eq!(detail.is_none(), is_legal, "{sources:?}, {skipped_number}: {detail:?}");
        }
    }
}
