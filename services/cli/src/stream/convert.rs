//! Implements `meridian stream convert`, which changes the kind of a live stream.

use clap::{Args, ValueEnum};
use meridian_connect::target::ConnectionFlags;
use meridian_sdk::v1::StreamKind;
use meridian_terminal::change::{ChangeArgsWithJson, Confirm};
use meridian_terminal::exit::CommandOutcome;
use meridian_terminal::suggest;
use meridian_types::RegionName;

use super::TimeoutArgs;
use super::row::{StreamRow, print_stream};

#[derive(Clone, Copy, Debug, ValueEnum)]
enum KindArg {
    Home,
    Ordered,
    // Accepted so that the server explains its refusal.
    #[value(hide = true)]
    Ordinary,
}

/// Arguments for `stream convert`.
#[derive(Debug, Args)]
pub struct ConvertStreamArgs {
    /// Name of the stream.
    stream: String,
    /// The new kind. One region writes a home stream, and all regions write an ordered stream.
    #[arg(long, value_name = "KIND")]
    to: KindArg,
    /// The first home of an ordinary stream. Its events keep their Kafka offsets, and those of the other regions follow
    /// them. Required if the stream has several regions.
    #[arg(long, value_name = "REGION")]
    home: Option<RegionName>,
    #[command(flatten)]
    timeout_args: TimeoutArgs,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    change: ChangeArgsWithJson,
}

pub async fn convert_stream(args: ConvertStreamArgs) -> CommandOutcome {
    let (name, home) = (&args.stream, args.home.as_ref().map_or("", RegionName::as_str));
    let (kind, noun) = match args.to {
        KindArg::Home => (StreamKind::Home, "a home stream"),
        KindArg::Ordered => (StreamKind::Ordered, "an ordered stream"),
        KindArg::Ordinary => (StreamKind::Ordinary, "an ordinary stream"),
    };
    let admin = args.connection.any_region_client(args.timeout_args.timeout)?.admin();
    let confirm = Confirm::UnlessHarmless(format!("convert stream {name} to {noun}?"));
    let conversion = args.change.run(&admin, confirm, async |admin| {
        suggest::with_stream_suggestions(admin, name, admin.convert_stream(name, kind, home).await).await
    });
    let response = conversion.await?;
    if !args.change.json {
        eprintln!("stream {name} is {} {noun}", if response.changed { "now" } else { "already" });
    }
    print_stream(&StreamRow::from(response.stream.unwrap_or_default()), args.change.json)
}
