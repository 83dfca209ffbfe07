//! Encryption at rest: keys, their rotation, and sealing.
