//! Sink tests without a node. In-memory frames pass through the whole pipeline to mock services on loopback and a real
//! PostgreSQL.

mod database;
mod files;
mod fixture;
mod mocks;
mod postgres;
mod restores;
mod services;
mod stream;
mod webhook;
