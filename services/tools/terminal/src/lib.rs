//! Output, prompts, signals and exit codes that all commands share.

pub mod colour;
pub mod exit;
pub mod human;
pub mod moment;
pub mod near;
pub mod output;
pub mod private_file;
pub mod question;
pub mod reading;
pub mod signals;
pub mod table;
