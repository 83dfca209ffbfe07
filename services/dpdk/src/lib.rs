//! A DPDK port as a device of the user-space TCP/IP stack.
