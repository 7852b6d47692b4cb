//! Integration tests for rating: card parsing, hand-calculated examples and properties.

mod cards;
mod examples;
mod properties;
mod support;
mod value_types;
