//! The proxy before real servers: Debian's redis-server, memcached and nutcracker.

mod admin;
mod channels;
mod clients;
mod cluster;
mod ferrite;
mod frames;
mod harness;
mod insight;
mod items;
mod limits;
mod memcached;
mod operation;
mod parser;
mod private;
mod redis;
mod seeds;
mod sentinel;
mod start;
mod twemproxy;
