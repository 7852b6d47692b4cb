//! Measures how much bandwidth link compression saves. The events are records of airline flights, published
//! uncompressed.

use meridian_sdk::v1::LinkUpdate;
use meridian_sdk::{Codec, Event, PublisherOptions};

use super::{
    DESTINATION_REGION_INDEX, expect_meridian_cluster, start_behind_proxy, update_link, wait_until_stored,
};
use crate::error::BenchError;
use crate::figures::{BenchMeasurement, WorkloadScale};
use crate::measure::BenchRunner;
use crate::plan::TargetBound;
use crate::text::{format_count, format_mib};

pub async fn measure(
    bench: &BenchRunner<'_>,
    scale: WorkloadScale,
) -> Result<Vec<BenchMeasurement>, BenchError> {
    let flights = match crate::flights::load_flight_events() {
        Ok(flights) => &flights[..scale.scale_count(flights.len() as u64) as usize],
        Err(error) => {
            eprintln!("SKIPPED: compression: {error}");
            return Ok(Vec::new());
        }
    };
    let events = flights.len() as u64;

    let (cluster, proxy) = start_behind_proxy(bench, &["us", "eu"], "").await?;
    let nodes = expect_meridian_cluster(&cluster);
    let mut link_bytes = Vec::new();
    for (stream, compression) in [("uncompressed", false), ("compressed", true)] {
        update_link(nodes, LinkUpdate { compression: Some(compression), ..LinkUpdate::default() }).await?;
        nodes.create_stream(stream).await?;
        let options = PublisherOptions { codec: Codec::None, ..PublisherOptions::default() };
        let publisher = nodes.regions()[0].client.publisher(stream, options).await?;
        let (start_bytes, mut deliveries) = (proxy.bytes_from_node(), Vec::new());
        for flight in flights {
            deliveries.push(publisher.send(Event::new(flight.clone())).await?);
        }
        for delivery in deliveries {
            delivery.await?;
        }
        wait_until_stored(nodes, DESTINATION_REGION_INDEX, stream, events).await?;
        link_bytes.push((proxy.bytes_from_node() - start_bytes) as f64);
        cluster.verify_convergence(stream, events).await?;
    }
    cluster.shutdown().await?;
    Ok(vec![BenchMeasurement {
        label: format!("link bytes of {} flights, with and without compression", format_count(events)),
        measured_text: format!("{} MiB", format_mib(link_bytes[1])),
        baseline_text: format!("{} MiB", format_mib(link_bytes[0])),
        value_checked_against_target: link_bytes[1] / link_bytes[0],
        target_bound: Some(TargetBound::AtMost(0.5)),
    }])
}
