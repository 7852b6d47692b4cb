//! Maps streams to Kafka topics: names, ids and lanes. Sessions, groups and the handlers in [`topics`](crate::topics)
//! build on this module.

pub(crate) mod find;
pub(crate) mod internal;
pub(crate) mod names;
pub(crate) mod pattern;
mod positions;
