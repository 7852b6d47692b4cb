//! What a topic is: its name, its id, its lanes. Sessions and groups build on it, handlers of [`topics`](crate::topics) on those.

pub(crate) mod find;
pub(crate) mod internal;
pub(crate) mod names;
pub(crate) mod pattern;
