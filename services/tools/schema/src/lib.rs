//! The commands for schemas and stream contracts.
