//! Sink tests without a node. In-memory frames pass through the whole pipeline to mock services on loopback and a real
//! PostgreSQL.

mod database;
mod files;
mod postgres;
mod restores;
mod fixture;
mod services;
mod mocks;
mod stream;
mod webhook;
