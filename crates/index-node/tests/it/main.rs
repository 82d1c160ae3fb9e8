//! Clusters of index nodes with real sockets and disks: replication, crashes, members, feed, load reports.
#![allow(clippy::unwrap_used, clippy::print_stderr, missing_docs)]

mod agent;
mod child;
mod configuration;
mod faults;
mod feed;
mod harness;
mod history;
mod ingest;
mod leaving;
mod lmcache;
mod lmcache_bodies;
mod load_sync;
mod members;
mod released_data;
mod restore;
mod security;
mod start_order;
mod stores;
mod upgrade;
