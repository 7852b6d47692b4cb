//! Prints events and gaps to stdout, for `meridian consume` and `meridian search`.

use std::io::{self, BufWriter, StdoutLock, Write as _};

use meridian_ingest::event_json::{EventJson, FilterFailureJson, GapJson, RegionNames};
use meridian_schema_cli::{DecoderArgs, EventFormatter};
use meridian_sdk::{Client, ConsumedEvent, FilterFailure, Gap};
use meridian_terminal::exit::CommandFailure;
use meridian_terminal::{human, output};
use meridian_types::{Cursor, Lane, Offset, RegionId};
use tokio::sync::mpsc;

const OUTPUT_BUFFER_BYTES: usize = 1024 * 1024;
/// Further filter failures appear on stderr only in the total.
const MAX_FILTER_FAILURE_NOTICES: u64 = 10;

/// The options that control how events are printed.
#[derive(Debug, clap::Args)]
pub(super) struct EventFormatArgs {
    /// Print each event as a JSON object with partition, origin, offset, hlc, timestamp, key, value and headers. A key
    /// or value with a registered schema or a decoder is also printed as JSON, in key_decoded or value_decoded. An event of a home
    /// stream or an ordered stream also has stream_offset, which is its Kafka offset in every region.
    #[arg(long, visible_alias = "json")]
    with_metadata: bool,
    /// Do not decode events. By default, a value that carries the id of a registered Avro, Protobuf or JSON schema is
    /// printed as JSON.
    #[arg(long, conflicts_with_all = ["key_decoder", "value_decoder"])]
    raw: bool,
    /// Print each event's key and a tab before its value.
    #[arg(long, conflicts_with = "with_metadata")]
    print_key: bool,
    #[command(flatten)]
    pub decoders: DecoderArgs,
}

pub(super) struct EventPrinter {
    pub client: Client,
    with_metadata: bool,
    print_key: bool,
    /// `None` with `--raw`.
    formatter: Option<EventFormatter>,
    /// Region names, fetched only when they need to be printed.
    region_names: RegionNames,
    pub out: BufWriter<StdoutLock<'static>>,
    /// The cursor after the last event that was flushed to stdout. It excludes events that were read but could not be
    /// written, for example on a full disk, so resuming from this cursor loses none.
    pub last_flushed_cursor: Option<Cursor>,
    pub write_failed: bool,
    filter_failure_tx: mpsc::UnboundedSender<FilterFailure>,
    /// The reports that must still be passed to [`EventPrinter::write_filter_failure`].
    pub filter_failures: mpsc::UnboundedReceiver<FilterFailure>,
    filter_failure_notice_count: u64,
    unevaluated_event_count: u64,
}

impl EventPrinter {
    pub async fn new(client: Client, stream: &str, args: &EventFormatArgs) -> Result<Self, CommandFailure> {
        let out = BufWriter::with_capacity(OUTPUT_BUFFER_BYTES, io::stdout().lock());
        let (filter_failure_tx, filter_failures) = mpsc::unbounded_channel();
        let mut printer = Self {
            formatter: (!args.raw).then(|| EventFormatter::new(client.admin(), stream, args.decoders)),
            client,
            with_metadata: args.with_metadata,
            print_key: args.print_key,
            region_names: RegionNames::new(),
            out,
            last_flushed_cursor: None,
            write_failed: false,
            filter_failure_tx,
            filter_failures,
            filter_failure_notice_count: 0,
            unevaluated_event_count: 0,
        };
        if args.with_metadata {
            printer.refresh_regions().await?;
        }
        Ok(printer)
    }

    async fn refresh_regions(&mut self) -> Result<(), CommandFailure> {
        let topology = self.client.admin().topology().await?;
        let regions = topology.regions.into_iter().chain(topology.removed_regions);
        self.region_names
            .extend(regions.filter_map(|region| Some((RegionId(region.id.try_into().ok()?), region.name))));
        Ok(())
    }

    /// Looks up the name of an unknown region, such as one added after the command started. Each region is looked up
    /// only once.
    async fn look_up_region_name(&mut self, region: RegionId) -> Result<(), CommandFailure> {
        if !self.region_names.contains_key(&region) {
            self.refresh_regions().await?;
            self.region_names.entry(region).or_insert_with(|| format!("r{region}"));
        }
        Ok(())
    }

    pub async fn write_event(
        &mut self,
        event: &ConsumedEvent,
        stream_offset: Option<Offset>,
        may_be_repeated: bool,
    ) -> Result<(), CommandFailure> {
        if self.with_metadata {
            self.look_up_region_name(event.lane.origin.region).await?;
            let mut row = EventJson::new(event, &self.region_names);
            row.stream_offset = stream_offset.map(|offset| offset.0);
            row.may_be_repeated = may_be_repeated;
            if let Some(formatter) = &mut self.formatter {
                row.decoded = formatter.json_fields(event).await?;
            }
            serde_json::to_writer(&mut self.out, &row)
                .map_err(|error| output::output_write_failure(error.into()))?;
        } else {
            if self.print_key {
                let key = match &mut self.formatter {
                    Some(formatter) => formatter.key_text(event).await?,
                    None => None,
                };
                self.write_payload(key, event.key.as_deref())?;
                self.out.write_all(b"\t").map_err(output::output_write_failure)?;
            }
            let value = match &mut self.formatter {
                Some(formatter) => formatter.value_text(event).await?,
                None => None,
            };
            self.write_payload(value, event.value.as_deref())?;
        }
        self.out.write_all(b"\n").map_err(output::output_write_failure)
    }

    fn write_payload(
        &mut self,
        decoded: Option<String>,
        stored: Option<&[u8]>,
    ) -> Result<(), CommandFailure> {
        let bytes = decoded.as_deref().map(str::as_bytes).or(stored).unwrap_or_default();
        self.out.write_all(bytes).map_err(output::output_write_failure)
    }

    pub fn filter_failure_callback(&self) -> impl Fn(&FilterFailure) + use<> {
        let sender = self.filter_failure_tx.clone();
        move |failure| drop(sender.send(failure.clone()))
    }

    pub async fn write_filter_failure(&mut self, failure: &FilterFailure) -> Result<(), CommandFailure> {
        let Lane { partition, origin, .. } = failure.lane;
        self.unevaluated_event_count += failure.offsets.len() as u64;
        self.filter_failure_notice_count += 1;
        if self.filter_failure_notice_count <= MAX_FILTER_FAILURE_NOTICES {
            let _ = self.look_up_region_name(origin.region).await;
            let region = self.region_names.get(&origin.region).cloned().unwrap_or_else(|| origin.to_string());
            eprintln!(
                "meridian: cannot evaluate the filter on offset {} of partition {partition} from {region}: {}",
                failure.offsets[0],
                human::escape_control_chars(&failure.reason)
            );
        }
        if !self.with_metadata {
            return Ok(());
        }
        self.look_up_region_name(origin.region).await?;
        serde_json::to_writer(&mut self.out, &FilterFailureJson::new(failure, &self.region_names))
            .map_err(|error| output::output_write_failure(error.into()))?;
        self.out.write_all(b"\n").map_err(output::output_write_failure)
    }

    pub async fn write_pending_filter_failures(&mut self) -> Result<(), CommandFailure> {
        while let Ok(failure) = self.filter_failures.try_recv() {
            self.write_filter_failure(&failure).await?;
        }
        Ok(())
    }

    pub fn report_filter_failure_total(&self) {
        if self.unevaluated_event_count > 0 {
            let events = human::format_event_count(self.unevaluated_event_count);
            eprintln!(
                "meridian: skipped {events} on which the filter cannot be evaluated; --json lists their offsets"
            );
        }
    }

    pub async fn write_gap(&mut self, gap: &Gap) -> Result<(), CommandFailure> {
        let lookup_result = self.look_up_region_name(gap.lane.origin.region).await;
        let Lane { partition, origin, .. } = gap.lane;
        let region = self.region_names.get(&origin.region).cloned().unwrap_or_else(|| origin.to_string());
        eprintln!(
            "meridian: offsets {} to {} of partition {partition} from {region} are lost: {}",
            gap.first,
            gap.next.0.saturating_sub(1),
            gap.reason
        );
        if !self.with_metadata {
            return Ok(());
        }
        lookup_result?;
        let row = GapJson::new(gap, &self.region_names);
        serde_json::to_writer(&mut self.out, &row)
            .map_err(|error| output::output_write_failure(error.into()))?;
        self.out.write_all(b"\n").map_err(output::output_write_failure)
    }
}
