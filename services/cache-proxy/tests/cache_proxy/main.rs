//! Tests the proxy in front of real servers: Debian's redis-server, memcached and nutcracker.

mod admin;
mod channels;
mod clients;
mod cluster;
mod dedicated;
mod failover;
mod ferrite;
mod frames;
mod harness;
mod items;
mod limits;
mod listeners;
mod memcached;
mod migration;
mod observability;
mod operation;
mod parser;
mod pipelines;
mod redis;
mod seeds;
mod sentinel;
mod server_info;
mod start;
mod transactions;
mod twemproxy;
