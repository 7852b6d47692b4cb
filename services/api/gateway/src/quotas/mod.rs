//! Enforces quotas by throttling or rejecting callers, and counts their usage.
//!
//! A caller never waits while it holds bytes of a memory budget that other callers need.

pub mod accounting;
pub mod throttle;
