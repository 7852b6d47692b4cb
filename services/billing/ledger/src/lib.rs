//! What usage frames add up to, when a window is sealed, and where counts do not agree: pure.
//!
//! Flows in: the events of the stream system/usage, into [`Books`]; counts, readings and the time, into [`Reporter`], [`Reader`] and
//! [`Clerk`]. Flows out: usage, facts, differences, and the frames that are to be published. Must never read a clock, nor let what the
//! books say depend on anything but their cut. The reasons stand in docs/internals/metering.md.

mod accounts;
mod booked;
mod books;
mod boots;
mod clerk;
mod copies;
mod differences;
mod facts;
mod gateway_check;
mod id_map;
mod lane;
mod organisations;
mod posting;
mod present;
mod query;
mod reader;
mod reconcile;
mod region;
mod reporter;
mod streams;
mod sums;
mod time;

pub use booked::{Added, Adjusted, AdjustmentReason, Booked, FrameAt, Sealed, Source};
pub use books::{Books, DailyUsage, DetailedUsage, OutOfOrder};
pub use clerk::{Clerk, ClerkView};
pub use facts::{CardVersion, Facts};
pub use organisations::OrganisationHistory;
pub use reader::Reader;
pub use reporter::{Counts, Reporter};

/// The stream of tenant `system` whose events are usage frames.
pub const USAGE_STREAM: &str = "usage";
