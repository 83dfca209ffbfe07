//! Tests the proxy in front of real servers: Debian's redis-server, memcached and nutcracker.

mod admin;
mod channels;
mod clients;
mod cluster;
mod failover;
mod ferrite;
mod frames;
mod harness;
mod insight;
mod items;
mod limits;
mod listeners;
mod memcached;
mod migration;
mod operation;
mod parser;
mod pipelines;
mod private;
mod redis;
mod seeds;
mod sentinel;
mod server_info;
mod start;
mod transactions;
mod twemproxy;
