//! Compiles filters, and schedules their evaluation so that an expensive one delays nothing but other such filters.
//!
//! Cheap scans run where the batch is split. The others take turns on the filter threads, one short scan at a time.

use std::sync::Arc;

pub use meridian_filter::{Filter, is_parser_thread};
use meridian_filter::{SchemaDecoder, with_borrowed_record};
use meridian_metadata::catalog::StreamRow;
use meridian_types::Partition;
use meridian_wire::{ApiError, v1};
use tokio::sync::OwnedSemaphorePermit;

use crate::gateway::Gateway;
use crate::schemas::{wait_for_latest_schemas, with_schemas};
use crate::subscribe::filter_scan::{FilterScan, MAX_LIGHT_SCAN_COST, ScanReport, ScanSchemas};

/// Compiles an expression on a filter thread. Returns `None` if it is empty.
///
/// # Errors
/// INVALID_ARGUMENT, or NOT_READY if the node is stopping.
pub async fn compile_filter(gateway: &Gateway, source: &str) -> Result<Option<Arc<Filter>>, ApiError> {
    if source.is_empty() {
        return Ok(None);
    }
    let (thread, source) = (gateway.delivery_scheduler().acquire_filter_thread().await, source.to_owned());
    let task = tokio::task::spawn_blocking(move || {
        let _thread = thread;
        Filter::compile(&source)
    });
    Ok(Some(Arc::new(task.await.map_err(|_| gateway.not_ready_error())??)))
}

/// Returns for each event whether it matches, or why the filter cannot be evaluated on it.
///
/// # Errors
/// The retriable CATALOG_UNAVAILABLE if an event's schema may exist but cannot be fetched, or NOT_READY.
pub async fn evaluate_events(
    gateway: &Gateway,
    stream: &StreamRow,
    filter: Arc<Filter>,
    partition: Partition,
    events: impl Into<Arc<[v1::StoredEvent]>>,
) -> Result<Vec<Result<bool, String>>, ApiError> {
    let events: Arc<[v1::StoredEvent]> = events.into();
    let mut runner = FilterRunner::new(gateway.clone(), Arc::new(stream.clone()), filter);
    let mut results = Vec::with_capacity(events.len());
    while results.len() < events.len() {
        let (thread, events, start) = (runner.wait_for_turn().await?, events.clone(), results.len());
        let scan_events = move |scan: &mut FilterScan<'_>| {
            let tested = events[start..].iter();
            let tested =
                tested.map_while(|event| with_borrowed_record(event, |record| scan.test(record, false)));
            tested.map(|result| result.map_err(|error| error.to_string())).collect::<Vec<_>>()
        };
        results.extend(runner.scan(thread, true, partition, scan_events).await?);
    }
    Ok(results)
}

/// Runs the scans of one reader.
pub(crate) struct FilterRunner {
    gateway: Gateway,
    stream: Arc<StreamRow>,
    filter: Arc<Filter>,
    last_report: ScanReport,
    cost_since_yield: u64,
    /// The result of waiting for the latest schemas, if that was done since the events were read.
    schema_sync: Option<Result<(), ApiError>>,
}

impl FilterRunner {
    pub fn new(gateway: Gateway, stream: Arc<StreamRow>, filter: Arc<Filter>) -> Self {
        let last_report = ScanReport::default();
        Self { gateway, stream, filter, last_report, cost_since_yield: 0, schema_sync: None }
    }

    /// Notes that the next events were read just now, so they may use schemas that were registered just before.
    pub fn start_read(&mut self) {
        self.schema_sync = None;
    }

    /// Waits for what the previous scan lacked. Returns a filter thread if the next scan needs one.
    ///
    /// # Errors
    /// CATALOG_UNAVAILABLE if the next event's schema may exist, but no reachable node has it.
    pub async fn wait_for_turn(&mut self) -> Result<Option<OwnedSemaphorePermit>, ApiError> {
        if std::mem::take(&mut self.last_report.awaits_schema) {
            self.schema_sync.take().transpose()?;
            self.schema_sync = Some(Box::pin(wait_for_latest_schemas(&self.gateway)).await);
        }
        if self.last_report.needs_filter_thread {
            return Ok(self.gateway.delivery_scheduler().acquire_filter_thread().await);
        }
        if self.cost_since_yield >= MAX_LIGHT_SCAN_COST {
            self.cost_since_yield = 0;
            tokio::task::yield_now().await;
        }
        Ok(None)
    }

    /// Runs `work` with a new scan. `thread` is the result of [`Self::wait_for_turn`], and `is_quick` says whether the
    /// rest of the work may run on an async thread.
    pub async fn scan<T: Send + 'static>(
        &mut self,
        thread: Option<OwnedSemaphorePermit>,
        is_quick: bool,
        partition: Partition,
        work: impl FnOnce(&mut FilterScan<'_>) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let filter = self.filter.clone();
        let run = move |schemas: Option<ScanSchemas<'_>>| {
            let mut scan = FilterScan::new(&filter, partition, schemas);
            (work(&mut scan), scan.report)
        };
        let result = match thread {
            None if is_quick => Ok(run(None)),
            None => tokio::task::spawn_blocking(move || run(None)).await,
            Some(thread) => {
                let (gateway, stream) = (self.gateway.clone(), self.stream.clone());
                let are_current = matches!(self.schema_sync, Some(Ok(())));
                let task = tokio::task::spawn_blocking(move || {
                    let _thread = thread;
                    with_schemas(&gateway, stream.tenant, |schemas| {
                        let decoder = SchemaDecoder::new(schemas, stream.id, stream.name.as_str());
                        run(Some(ScanSchemas { decoder: &decoder, are_current }))
                    })
                });
                task.await
            }
        };
        let (output, report) = result.map_err(|_| self.gateway.not_ready_error())?;
        self.cost_since_yield += report.cost;
        self.last_report = report;
        Ok(output)
    }
}
