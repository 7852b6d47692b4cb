//! Measures the time until every partition is consumed again after a member joins or leaves a large group.

use std::time::{Duration, Instant};

use meridian_sdk::v1::StreamSettings;
use meridian_sdk::{Client, GroupOptions};
use tokio::time::sleep;

use super::members::{Members, until};
use super::{Figure, Part, cluster, seconds};
use crate::PATIENCE;
use crate::error::BenchError;
use crate::measure::Bench;
use crate::plan::Place;

const STREAM: &str = "shared";
const GROUP: &str = "workers";
const MEMBERS: u64 = 100;
const EACH: usize = 2;
const POLL: Duration = Duration::from_millis(50);

pub async fn measure(bench: &Bench<'_>, part: Part) -> Result<Vec<Figure>, BenchError> {
    let mut cluster = cluster(bench, Place::Alone).await?;
    let region = &cluster.meridian()?.regions()[0];
    let (client, endpoint) = (region.client.clone(), region.endpoint.clone());
    let all = part.count(MEMBERS).max(2) as usize;
    let partitions = all * EACH;
    let settings = StreamSettings { partitions: partitions as u32, ..StreamSettings::default() };
    client.admin().create_stream(STREAM, settings).await?;
    let mut members = Members::default();
    for _ in 1..all {
        members.join(&endpoint, (STREAM, GROUP), GroupOptions::default()).await?;
    }
    until_even(&client, partitions / (all - 1)).await?;
    until("all partitions are read", Instant::now(), || members.held() == partitions).await?;

    let mut last = Members::default();
    let begun = Instant::now();
    last.join(&endpoint, (STREAM, GROUP), GroupOptions::default()).await?;
    let is_shared = || last.held() == EACH && members.held() == partitions - EACH;
    let joined = until("the last member has its share", begun, is_shared).await?;
    let begun = Instant::now();
    last.stop();
    let left =
        until("others have what it had", begun, || members.held() == partitions && last.held() == 0).await?;
    last.left().await?;
    members.stop();
    members.left().await?;
    cluster.end().await?;
    Ok(vec![
        seconds(format!("until all {partitions} partitions are read again, member {all} joins"), joined, 1.0),
        seconds("the same when it leaves".to_owned(), left, 1.0),
    ])
}

/// Waits until each member is assigned `per_member` partitions, or one more.
async fn until_even(client: &Client, each: usize) -> Result<(), BenchError> {
    let begun = Instant::now();
    loop {
        let group = client.admin().get_group(STREAM, GROUP).await?;
        let is_even = |partitions: u32| [each, each + 1].contains(&(partitions as usize));
        if group.members.iter().all(|member| is_even(member.partitions)) {
            return Ok(());
        }
        if begun.elapsed() > PATIENCE {
            return Err(BenchError::wrong("the members do not come to equal shares"));
        }
        sleep(POLL).await;
    }
}
