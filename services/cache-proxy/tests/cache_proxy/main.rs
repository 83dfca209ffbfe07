//! Tests the proxy in front of real servers: Debian's redis-server, memcached and nutcracker.

mod admin;
mod backpressure;
mod channels;
mod clients;
mod cluster;
mod connections;
mod dedicated;
#[cfg(feature = "dpdk")]
mod dpdk;
mod failover;
mod ferrite;
mod frames;
mod harness;
mod items;
mod limits;
mod listeners;
mod memcached;
mod migration;
mod mirror;
mod modules;
mod observability;
mod parser;
mod pipelines;
mod redis;
mod reload;
mod seeds;
mod sentinel;
mod server_info;
mod start;
mod tls;
mod tracking;
mod transactions;
mod twemproxy;
mod users;
