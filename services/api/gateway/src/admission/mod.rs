//! Admission, the one door: every call of the client listener passes it before anything else looks at it.
//!
//! Flows in: a call's path, metadata and connection, then the tenant and stream that its request names. Flows out: a gateway that acts for the
//! caller alone and lets it do what it was granted, the stream's row, or a refusal. Nothing behind it may look at credentials, and
//! it must never do what was asked for.

pub mod admit;
pub mod credentials;
pub mod door;
pub mod key_use;
pub mod login;
pub mod permission;
