//! A user-space TCP/IP stack for one thread and one Ethernet device.

#![forbid(unsafe_code)]
