//! Measures the failover time of a global group after its active region is killed.

use std::time::{Duration, Instant};

use meridian_sdk::{GroupOptions, GroupScope};
use tokio::time::sleep;

use super::members::{Members, until};
use super::{Figure, cluster, seconds};
use crate::PATIENCE;
use crate::error::BenchError;
use crate::measure::Bench;
use crate::plan::{PARTITIONS, Place};

const STREAM: &str = "bills";
const GROUP: &str = "billing";
const POLL: Duration = Duration::from_millis(50);
/// Long enough for the standby region to be notified more than once that the other region is active.
const QUIET: Duration = Duration::from_secs(3);

pub async fn measure(bench: &Bench<'_>) -> Result<Vec<Figure>, BenchError> {
    let mut cluster = cluster(bench, Place::Two).await?;
    cluster.create(STREAM).await?;
    let world = cluster.meridian()?;
    let [active, other] = [0, 1].map(|region| world.regions()[region].endpoint.clone());
    let admin = world.regions()[1].client.admin();
    let options = || GroupOptions::default().scope(GroupScope::Global);
    let (mut at_work, mut stands_by) = (Members::default(), Members::default());
    at_work.join(&active, (STREAM, GROUP), options()).await?;
    let begun = Instant::now();
    until("the first region is active", begun, || at_work.held() == PARTITIONS as usize).await?;
    // Joining before this region knows the group would create a second group.
    while admin.list_groups(Some(STREAM)).await?.is_empty() {
        if begun.elapsed() > PATIENCE {
            return Err(BenchError::wrong("the other region does not hear of the group"));
        }
        sleep(POLL).await;
    }
    stands_by.join(&other, (STREAM, GROUP), options()).await?;
    sleep(QUIET).await;
    if stands_by.held() > 0 {
        return Err(BenchError::wrong("two regions are active"));
    }

    let begun = Instant::now();
    world.first().kill().await?;
    let took = until("the other region goes on", begun, || stands_by.held() == PARTITIONS as usize).await?;
    drop(at_work);
    stands_by.stop();
    stands_by.left().await?;
    world.first().start_again(bench.tools.meridian())?;
    world.first().until_ready().await?;
    cluster.end().await?;
    Ok(vec![seconds("until another region is active, after the active one is killed".to_owned(), took, 5.0)])
}
