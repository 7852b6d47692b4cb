//! Imports one of the cluster's own topics with `--keep-offsets`. Markers and aborted transactions leave holes in it.

use std::time::Duration;

use meridian_sim_hosts::control::Exit;
use tokio::time::{sleep, timeout};

use super::transactions::{Transactions, fetch_until};
use super::{READ_TIMEOUT, SETTLING_TIME, operate};
use crate::context::Context;
use crate::kafka::RETRY_BACKOFF;
use crate::plan::StreamKind;
use crate::violation::Invariant::*;
use crate::violation::Violation;

const KILL_COUNT: u32 = 8;

pub async fn run(context: &Context) -> Result<(), Violation> {
    let (context, region) = (&context.with_kind(StreamKind::Regional), context.regions()[0]);
    let source = Transactions::create(context, "source").await?;
    let (topic, copy, broker) = (&source.topic, context.name("imported"), context.kafka_brokers(region)[0]);
    let args = format!(
        "import kafka --bootstrap-server {broker} --topic {topic} --rename {topic}={copy} --keep-offsets --no-groups --timeout 20s"
    );

    // Each partition starts and ends with a hole.
    source.write([false, true, true, false, true]).await;
    tokio::select! {
        biased;
        result = Box::pin(kill_repeatedly(context, &args)) => result?,
        () = source.write_forever() => {}
    }
    source.write([true, false]).await;
    let (mut originals, committed) = (source.readers(topic, region, "the reader"), source.committed());
    // The last marker can follow the response to the abort.
    let _ = timeout(SETTLING_TIME, fetch_until(&mut originals, |_| false)).await;
    source.require(&mut originals, &committed, ConfirmedCommitsSurvive).await?;
    operate(context, Progress, &format!("{args} --until-caught-up")).await?;

    for &region in context.regions() {
        let mut copies = source.readers(&copy, region, "the reader");
        let catch_up = fetch_until(&mut copies, |reader| {
            reader.position >= originals[reader.partition.index as usize].position
        });
        let _ = timeout(READ_TIMEOUT, catch_up).await;
        for (original, copy) in originals.iter().zip(&copies) {
            if original.events != copy.events || original.position != copy.position {
                return Err(ImportsMatchTheSource.violated(format!(
                    "{}, but {}",
                    original.describe(),
                    copy.describe()
                )));
            }
        }
    }
    context.count("import: offsets kept");
    Ok(())
}

/// Each attempt runs for about twice as long as the one before, so that the kills strike different stages.
async fn kill_repeatedly(context: &Context, args: &str) -> Result<(), Violation> {
    for attempt in 0..KILL_COUNT {
        let delay = Duration::from_millis(rand::random_range(15..30)) * 2_u32.pow(attempt);
        let output = context.cluster.killable_command(context.regions()[0], args, Some(delay)).await;
        if output.exit != Exit::Signal(9) {
            return Err(Progress.violated(output.describe(args)));
        }
        context.cluster.add_to_timeline(output.describe("import kafka"));
        sleep(RETRY_BACKOFF).await;
    }
    Ok(())
}
