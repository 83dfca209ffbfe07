/* Helpers for the examples that use transactions. */
#ifndef TXNS_H
#define TXNS_H

#include "example.h"

static inline ferrite_txns *connect_txns(void) {
    ferrite_result *result = must(CALL(ferrite_open, pd, client_options()));
    ferrite_txns *txns = ferrite_result_take_txns(result);
    ferrite_result_free(result);
    return txns;
}

/* Calls `take` with each pair of a scan, and frees the scan. */
static inline void for_each(ferrite_scan *scan, void (*take)(void *user, const ferrite_pair *pair), void *user) {
    size_t count;
    do {
        ferrite_result *page = must(CALL(ferrite_scan_next, scan, 0));
        const ferrite_pair *pairs = ferrite_result_pairs(page, &count);
        for (size_t at = 0; at < count; at++) {
            take(user, &pairs[at]);
        }
        ferrite_result_free(page);
    } while (count > 0);
    ferrite_scan_free(scan);
}

static inline ferrite_range range(const char *start, const char *end) {
    return (ferrite_range){.start = text(start), .end = text(end)};
}

/* Parses a decimal number. Returns 0 if the text is not a number. */
static inline long number(ferrite_bytes value) {
    char digits[24] = "";
    memcpy(digits, value.data, value.len < sizeof digits - 1 ? value.len : sizeof digits - 1);
    return strtol(digits, NULL, 10);
}

static inline void count_pair(void *count, const ferrite_pair *pair) {
    (void)pair;
    ++*(long *)count;
}

/* Counts the keys of a snapshot in a range. */
static inline long count_of(const ferrite_snapshot *snapshot, ferrite_range range) {
    long count = 0;
    for_each(ferrite_snapshot_scan(snapshot, &range), count_pair, &count);
    return count;
}

#endif
