/* The driver for `cargo xtask bench interfaces`. benches/src/interfaces/job.rs describes it. Each caller is a thread that blocks. */

#include <ferrite_client.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <threads.h>

constexpr size_t POOL_BYTES = 12 << 20;
constexpr size_t CALLERS_MAX = 64;
constexpr size_t BATCH_MAX = 100;
constexpr size_t TEXT_BYTES = 64;

static uint8_t pool[POOL_BYTES];
static ferrite_txns *db;
static struct {
    char call[TEXT_BYTES], prefix[TEXT_BYTES / 2], after[TEXT_BYTES / 2], end[TEXT_BYTES];
    size_t callers, count, items, bytes, keys, start;
    _Atomic size_t read;
} job;

static thread_local ferrite_call *started;
/* The position of the current call's first number, and what that call has read. */
static thread_local size_t first, bytes_read;
static thread_local char key_texts[BATCH_MAX][TEXT_BYTES];

/* Waits for a call, and returns its result. */
#define CALL(function, ...) (function(__VA_ARGS__, nullptr, nullptr, &started), finish())
#define DO(...) ferrite_result_free(CALL(__VA_ARGS__))

static ferrite_result *checked(ferrite_result *result) {
    if (ferrite_result_class(result) != FERRITE_CLASS_OK) {
        fprintf(stderr, "%s: %s\n", job.call, ferrite_result_message(result));
        exit(1);
    }
    return result;
}

static ferrite_result *finish(void) {
    ferrite_result *result = ferrite_call_wait(started);
    ferrite_call_free(started);
    return checked(result);
}

static bool is(const char *call) { return strcmp(job.call, call) == 0; }
static ferrite_bytes text(const char *string) { return (ferrite_bytes){(const uint8_t *)string, strlen(string)}; }
static size_t number(size_t item) { return (first + item) * 7919 % job.keys; }
static ferrite_bytes value(size_t item) { return (ferrite_bytes){pool + 101 * number(item), job.bytes}; }

static ferrite_bytes key_of(size_t digits, char *buffer) {
    snprintf(buffer, TEXT_BYTES, "%s%06zu", job.prefix, digits);
    return text(buffer);
}

static ferrite_bytes key(size_t item) { return key_of(number(item), key_texts[item % BATCH_MAX]); }

/* Adds the values of a result to bytes_read, and frees it. Returns the number of its pairs or changes. */
static size_t count(ferrite_result *result) {
    ferrite_bytes single = {};
    size_t pair_count = 0, entry_count = 0, change_count = 0;
    const ferrite_entry *entries = ferrite_result_entries(result, &entry_count);
    const ferrite_pair *pairs = ferrite_result_pairs(result, &pair_count);
    const ferrite_change *changes = ferrite_result_changes(result, &change_count);
    ferrite_result_value(result, &single);
    bytes_read += entry_count > 0 ? entries[0].value.len : single.len;
    for (size_t i = 0; i < pair_count; i++) bytes_read += pairs[i].value.len;
    for (size_t i = 0; i < change_count; i++) bytes_read += changes[i].value.len;
    ferrite_result_free(result);
    return pair_count + change_count;
}

static ferrite_watch *watch_prefix(const char *options) {
    ferrite_result *result = CALL(ferrite_txns_watch, db, text(job.prefix), text(job.end), options);
    ferrite_watch *watch = ferrite_result_take_watch(result);
    ferrite_result_free(result);
    return watch;
}

static void read_changes(ferrite_watch *watch, size_t wanted) {
    for (size_t seen = 0; seen < wanted;) seen += count(CALL(ferrite_watch_next, watch));
}

/* The function of all runs but the one that deletes. */
static bool write_keys(void *lock, const ferrite_txn *txn) {
    if (is("run")) {
        bytes_read = 0;
        count(CALL(ferrite_txn_get, txn, key(0)));
    } else if (is("protect")) {
        ferrite_bytes protected = text(job.prefix);
        DO(ferrite_txn_lock_keys, txn, &protected, 1);
    } else if (lock != nullptr) {
        DO(ferrite_txn_guard, txn, lock);
    }
    for (size_t item = 0; item < job.items; item++) {
        DO((is("insert") ? ferrite_txn_insert : ferrite_txn_put), txn, lock != nullptr ? text(job.prefix) : key(item), value(item));
    }
    return true;
}

static bool delete_prefix(void *, const ferrite_txn *txn) {
    DO(ferrite_txn_delete_range, txn, text(job.prefix), text(job.end));
    return true;
}

static void run(ferrite_txn_function function, void *user) {
    ferrite_result_free(checked(ferrite_txns_run(db, nullptr, function, user)));
}

static void write_once(void) {
    if (is("put") || is("watch") || is("delete") || is("expire")) {
        DO(ferrite_txns_put, db, key(0), value(0), is("expire") ? 3'600'000 : 0);
    } else if (is("apply")) {
        ferrite_check check = {.kind = FERRITE_CHECK_KIND_ABSENT, .key = text(job.prefix)};
        ferrite_mutation puts[BATCH_MAX];
        for (size_t item = 0; item < job.items; item++) {
            puts[item] = (ferrite_mutation){.kind = FERRITE_MUTATION_KIND_PUT, .key = key(item), .value = value(item)};
        }
        DO(ferrite_txns_apply, db, &check, 1, puts, job.items);
    } else if (is("add")) {
        ferrite_mutation add = {.kind = FERRITE_MUTATION_KIND_ADD, .key = key(0), .operand = 1};
        DO(ferrite_txns_apply, db, nullptr, 0, &add, 1);
    } else if (is("lock") || is("guard")) {
        ferrite_result *result = CALL(ferrite_txns_lock, db, key(0), (ferrite_bytes){}, nullptr);
        ferrite_lease *lock = ferrite_result_take_lease(result);
        ferrite_result_free(result);
        if (is("guard")) run(write_keys, lock);
        DO(ferrite_lease_release, lock);
        ferrite_lease_free(lock);
    } else {
        run(write_keys, nullptr);
    }
    if (is("delete") || is("insert")) DO(ferrite_txns_delete, db, key(0));
    if (is("clear")) run(delete_prefix, nullptr);
}

static void once(void) {
    if (is("get")) {
        count(CALL(ferrite_txns_get, db, key(0)));
    } else if (is("entry")) {
        count(CALL(ferrite_txns_get_entry, db, key(0)));
    } else if (is("many")) {
        ferrite_bytes keys[BATCH_MAX];
        for (size_t item = 0; item < job.items; item++) keys[item] = key(item);
        count(CALL(ferrite_txns_batch_get, db, keys, job.items));
    } else if (is("snapshot") || is("stale")) {
        ferrite_snapshot *snapshot =
            is("stale") ? ferrite_txns_stale_snapshot(db, text(job.prefix), text(job.end)) : ferrite_txns_snapshot(db, 0);
        for (size_t item = 0; item < job.items; item++) count(CALL(ferrite_snapshot_get, snapshot, key(item)));
        ferrite_snapshot_free(snapshot);
    } else if (is("scan")) {
        uint64_t limit = job.items;
        ferrite_range range = {.start = key_of(number(0) % (job.keys - limit + 1), key_texts[0]), .end = text(job.end), .limit = &limit};
        ferrite_scan *scan = ferrite_txns_scan(db, &range);
        while (count(CALL(ferrite_scan_next, scan, 4096)) > 0) {}
        ferrite_scan_free(scan);
    } else if (is("timestamp")) {
        DO(ferrite_txns_timestamp, db);
    } else if (is("holder")) {
        DO(ferrite_txns_holder, db, key(0));
    } else if (is("backlog")) {
        char options[TEXT_BYTES];
        snprintf(options, sizeof options, "after=%s", job.after);
        ferrite_watch *watch = watch_prefix(options);
        read_changes(watch, job.items);
        ferrite_watch_free(watch);
    } else {
        write_once();
    }
}

static int loop(void *argument) {
    size_t caller = (size_t)argument;
    ferrite_watch *watch = is("watch") ? watch_prefix(nullptr) : nullptr;
    for (size_t i = caller * job.count; i < (caller + 1) * job.count; i++) {
        first = job.start + i * job.items;
        bytes_read = 0;
        once();
        if (watch != nullptr) read_changes(watch, 1);
        job.read += bytes_read;
    }
    ferrite_watch_free(watch);
    return 0;
}

int main(int, char **arguments) {
    FILE *file = fopen(arguments[2], "rb");
    if (file == nullptr || fread(pool, 1, POOL_BYTES, file) != POOL_BYTES) return 1;
    db = ferrite_result_take_txns(CALL(ferrite_open, arguments[1], nullptr));
    while (scanf("%63s %zu %zu %zu %zu %31s %zu %zu %31s", job.call, &job.callers, &job.count, &job.items, &job.bytes, job.prefix,
                 &job.keys, &job.start, job.after) == 9) {
        if (is("import") || is("export")) {
            puts("-");
        } else {
            thrd_t others[CALLERS_MAX];
            snprintf(job.end, sizeof job.end, "%s:", job.prefix);
            job.read = 0;
            for (size_t caller = 1; caller < job.callers; caller++) thrd_create(&others[caller], loop, (void *)caller);
            loop(nullptr);
            for (size_t caller = 1; caller < job.callers; caller++) thrd_join(others[caller], nullptr);
            printf("%zu\n", job.read);
        }
        fflush(stdout);
    }
}
