//! Measures the bytes that the flight data takes on a link with and without compression, when it is published
//! uncompressed.

use std::path::PathBuf;

use bytes::Bytes;
use meridian_sdk::v1::LinkUpdate;
use meridian_sdk::{Codec, Event, PublisherOptions};
use tokio::process::Command;

use super::{DESTINATION, meridian, start_behind_proxy, update_link, wait_until_stored};
use crate::error::{BenchError, wrap_io_error};
use crate::figures::{Figure, WorkloadScale};
use crate::measure::BenchRunner;
use crate::plan::TargetBound;
use crate::text::{format_count, format_mib};
use crate::tools::crate_dir;

const AIRPORTS: [&str; 3] = ["EWR", "JFK", "LGA"];

pub async fn measure(bench: &BenchRunner<'_>, scale: WorkloadScale) -> Result<Vec<Figure>, BenchError> {
    let default_dir = || crate_dir().join("../../shared/data");
    let dir = std::env::var_os("MERIDIAN_DATA").map_or_else(default_dir, PathBuf::from);
    let files = AIRPORTS.map(|airport| dir.join(format!("flights-{airport}.ndjson.gz")));
    if let Some(file) = files.iter().find(|file| !file.is_file()) {
        eprintln!("SKIPPED: compression: {} does not exist; set MERIDIAN_DATA", file.display());
        return Ok(Vec::new());
    }
    let gzip = Command::new("gzip").arg("-dc").args(&files).output().await;
    let gzip = gzip.map_err(wrap_io_error("run gzip"))?;
    if !gzip.status.success() {
        return Err(BenchError::other(format!("gzip failed: {}", String::from_utf8_lossy(&gzip.stderr))));
    }
    let text = Bytes::from(gzip.stdout);
    let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    let mut flights: Vec<Bytes> = lines.map(|line| text.slice_ref(line)).collect();
    flights.truncate(scale.scale_count(flights.len() as u64) as usize);
    let events = flights.len() as u64;

    let (cluster, proxy) = start_behind_proxy(bench, &["us", "eu"], "").await?;
    let nodes = meridian(&cluster);
    let mut link_bytes = Vec::new();
    for (stream, compression) in [("uncompressed", false), ("compressed", true)] {
        update_link(nodes, LinkUpdate { compression: Some(compression), ..LinkUpdate::default() }).await?;
        nodes.create_stream(stream).await?;
        let options = PublisherOptions { codec: Codec::None, ..PublisherOptions::default() };
        let publisher = nodes.regions()[0].client.publisher(stream, options).await?;
        let (start_bytes, mut deliveries) = (proxy.sent_bytes(), Vec::new());
        for flight in &flights {
            deliveries.push(publisher.send(Event::new(flight.clone())).await?);
        }
        for delivery in deliveries {
            delivery.await?;
        }
        wait_until_stored(nodes, DESTINATION, stream, events).await?;
        link_bytes.push((proxy.sent_bytes() - start_bytes) as f64);
        cluster.verify_convergence(stream, events).await?;
    }
    cluster.shutdown().await?;
    Ok(vec![Figure {
        label: format!("link bytes of {} flights, with and without compression", format_count(events)),
        measured_text: format!("{} MiB", format_mib(link_bytes[1])),
        baseline_text: format!("{} MiB", format_mib(link_bytes[0])),
        checked_value: link_bytes[1] / link_bytes[0],
        target_bound: Some(TargetBound::AtMost(0.5)),
    }])
}
