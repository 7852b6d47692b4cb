//! Cards as people write them, sums that were worked out on paper, and what holds for any usage.

mod cards;
mod examples;
mod properties;
mod support;
mod vocabulary;
