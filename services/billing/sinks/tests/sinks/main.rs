//! Sinks without a node: frames from memory go through the whole pipeline, to stand-ins on loopback and to a real PostgreSQL.

mod database;
mod files;
mod postgres;
mod restores;
mod rig;
mod services;
mod stand_ins;
mod stream;
mod webhook;
