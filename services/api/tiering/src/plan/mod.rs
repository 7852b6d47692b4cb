//! Decides what a stream's owner does. Performs no I/O.

pub mod objects;
pub mod ranges;
pub mod retention;
pub mod schedule;
#[cfg(test)]
mod tests;
