//! The commands that add and remove regions and control the links between them.

pub mod link;
