//! Rates and places by themselves, and a region of nodes that share a rate.

mod places;
mod rate;
mod region;
