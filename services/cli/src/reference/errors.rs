//! Generates the reference page for error reasons and link faults.

use meridian_node::FaultReason;
use meridian_sdk::Reason;

use super::{markdown_table, page_header};

const ERRORS_PAGE_INTRO: &str = "\
Every error from a node has a stable reason code and a human-readable message. Applications should match on the reason, not the
message. The reason is in `google.rpc.ErrorInfo` (domain `meridian`), or in the `reason` field of an error within a response stream.

If an error is *retryable*, the same request may succeed later. Wait for the delay in `google.rpc.RetryInfo` if it is present. The Rust
client and the CLI retry these errors automatically until their timeout expires.

";

const LINK_FAULTS_INTRO: &str = "
## Link faults

A link fault stops a shard's mirror from accepting more events from its origin. `meridian lag` prints the reason after `FAULT`, and
`GetLag` returns it in `Link.faults`.

";

pub fn render_page() -> String {
    let rows = Reason::ALL.iter().map(|reason| {
        let retryable = if reason.is_passing() { "yes" } else { "no" };
        [
            format!("`{reason}`"),
            to_screaming_snake_case(&format!("{:?}", reason.code())),
            retryable.to_owned(),
            reason.meaning().to_owned(),
            reason.remedy().to_owned(),
        ]
    });
    let fault_rows = FaultReason::ALL.iter().map(|fault| {
        [format!("`{}`", fault.name()), fault.description().to_owned(), fault.remedy().to_owned()]
    });
    page_header(
        "Errors",
        "`services/common/wire/src/error.rs` and `services/replication/mirror/src/status.rs`",
    ) + ERRORS_PAGE_INTRO
        + &markdown_table(["reason", "gRPC code", "retryable", "meaning", "remedy"], rows)
        + LINK_FAULTS_INTRO
        + &markdown_table(["reason", "meaning", "remedy"], fault_rows)
}

/// Converts `NotFound` to `NOT_FOUND`, the spelling of gRPC status codes.
fn to_screaming_snake_case(name: &str) -> String {
    let mut converted_name = String::new();
    for (index, ch) in name.char_indices() {
        if index > 0 && ch.is_ascii_uppercase() {
            converted_name.push('_');
        }
        converted_name.push(ch.to_ascii_uppercase());
    }
    converted_name
}
