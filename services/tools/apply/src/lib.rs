//! The commands that apply, compare and export YAML resources.
