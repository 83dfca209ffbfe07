package io.ferrite.client;

/** The outcome of a compare-and-swap: whether it succeeded, and the previous value (null if there was none). */
public record Swap(boolean done, byte[] previous) {}
