//! Integration tests of the record batch format.

mod bombs;
mod common;
mod hostile;
mod kafka;
mod properties;
mod seeded;
