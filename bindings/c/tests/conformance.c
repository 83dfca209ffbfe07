/* The conformance runner. It reads operations from standard input; see bindings/conformance/src/protocol.rs.
 * Calls complete through callbacks. */
#define _POSIX_C_SOURCE 200809L
#include <pthread.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "ferrite_client.h"

enum { PARTS_MAX = 32 };

/* A parsed request. */
struct line {
    char *id, *operation;
    char *names[PARTS_MAX], *values[PARTS_MAX];
    size_t count;
};

/* A handle and its name in the case. One of the pointers is set. */
struct held {
    struct held *next;
    char *name;
    ferrite_raw *raw;
    ferrite_txns *txns;
    ferrite_txn *txn;
    ferrite_snapshot *snapshot;
    ferrite_watch *watch;
    ferrite_lease *lease;
};

/* An operation in flight. */
struct operation {
    struct operation *next;
    char *id;
    ferrite_call *call;
    /* The name for the handle that it returns. */
    char *as;
    bool is_swap, is_ttl, is_batch, is_apply, is_expiry, has_entries;
    /* For a scan: the number of pairs after which it stops, and the pairs read so far. */
    ferrite_scan *scan;
    size_t stop, found;
    char *pairs;
    size_t pairs_len;
};

/* Protects the state that callbacks share with the main thread. It is held while a call starts, so that the call cannot complete
 * before it is listed. */
static pthread_mutex_t guard = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t idle = PTHREAD_COND_INITIALIZER;
static struct held *handles;
static struct operation *under_way;

static void *must(void *memory) {
    if (memory == NULL) {
        abort();
    }
    return memory;
}

static const char *get(const struct line *line, const char *name) {
    for (size_t at = 0; at < line->count; at++) {
        if (strcmp(line->names[at], name) == 0) {
            return line->values[at];
        }
    }
    return NULL;
}

static uint64_t number(const struct line *line, const char *name) {
    const char *text = get(line, name);
    return text == NULL ? 0 : strtoull(text, NULL, 10);
}

static bool flag(const struct line *line, const char *name) {
    const char *text = get(line, name);
    return text != NULL && strcmp(text, "true") == 0;
}

static uint8_t digit(char digit) {
    return (uint8_t)(digit <= '9' ? digit - '0' : digit - 'a' + 10);
}

/* Decodes the first `len` hexadecimal digits. The caller frees the bytes. */
static ferrite_bytes unhex(const char *text, size_t len) {
    uint8_t *data = must(malloc(len / 2 + 1));
    for (size_t at = 0; at + 1 < len; at += 2) {
        data[at / 2] = (uint8_t)(digit(text[at]) << 4 | digit(text[at + 1]));
    }
    return (ferrite_bytes){data, len / 2};
}

static ferrite_bytes bytes(const struct line *line, const char *name) {
    const char *text = get(line, name);
    return text == NULL ? unhex("", 0) : unhex(text, strlen(text));
}

static void drop(ferrite_bytes bytes) {
    free((void *)bytes.data);
}

static void hex(FILE *to, ferrite_bytes bytes) {
    for (size_t at = 0; at < bytes.len; at++) {
        fprintf(to, "%02x", bytes.data[at]);
    }
}

/* Counts the items of a comma-separated list. */
static size_t items(const char *text) {
    size_t count = text != NULL && *text != '\0';
    for (; text != NULL && *text != '\0'; text++) {
        count += *text == ',';
    }
    return count;
}

static ferrite_bytes *keys(const struct line *line, size_t *count) {
    const char *text = get(line, "keys");
    *count = items(text);
    ferrite_bytes *keys = must(calloc(*count + 1, sizeof *keys));
    for (size_t at = 0; at < *count; at++) {
        size_t len = strcspn(text, ",");
        keys[at] = unhex(text, len);
        text += len + 1;
    }
    return keys;
}

static ferrite_pair *pairs(const struct line *line, size_t *count) {
    const char *text = get(line, "pairs");
    *count = items(text);
    ferrite_pair *pairs = must(calloc(*count + 1, sizeof *pairs));
    for (size_t at = 0; at < *count; at++) {
        size_t len = strcspn(text, ","), key = strcspn(text, ":");
        pairs[at].key = unhex(text, key);
        pairs[at].value = unhex(text + key + 1, len - key - 1);
        text += len + 1;
    }
    return pairs;
}

/* Prints one response. The caller holds the lock. */
static void say(const char *id, const char *format, ...) {
    va_list arguments;
    printf("%s ", id);
    va_start(arguments, format);
    vprintf(format, arguments);
    va_end(arguments);
    printf("\n");
    fflush(stdout);
}

static void let_go(struct held *held) {
    ferrite_raw_free(held->raw);
    ferrite_txns_free(held->txns);
    ferrite_txn_free(held->txn);
    ferrite_snapshot_free(held->snapshot);
    ferrite_watch_free(held->watch);
    ferrite_lease_free(held->lease);
    free(held->name);
    free(held);
}

static struct held *find(const char *name) {
    struct held *held = handles;
    while (held != NULL && (name == NULL || strcmp(held->name, name) != 0)) {
        held = held->next;
    }
    return held;
}

static void forget(const char *name) {
    for (struct held **at = &handles; *at != NULL; at = &(*at)->next) {
        if (strcmp((*at)->name, name) == 0) {
            struct held *held = *at;
            *at = held->next;
            let_go(held);
            return;
        }
    }
}

/* Adds an entry for a handle, and frees any earlier handle of that name. */
static struct held *keep(const char *name) {
    forget(name);
    struct held *held = must(calloc(1, sizeof *held));
    held->name = must(strdup(name));
    held->next = handles;
    handles = held;
    return held;
}

static void end(struct operation *operation) {
    struct operation **at = &under_way;
    while (*at != operation) {
        at = &(*at)->next;
    }
    *at = operation->next;
    ferrite_call_free(operation->call);
    ferrite_scan_free(operation->scan);
    free(operation->id);
    free(operation->as);
    free(operation->pairs);
    free(operation);
    pthread_cond_broadcast(&idle);
}

static void print_failed_check(const ferrite_result *result);

static void tell_failure(struct operation *operation, ferrite_result *result) {
    const char *message = ferrite_result_message(result), *hint = ferrite_result_hint(result);
    printf("%s error class=%s retryable=%s hint=", operation->id, ferrite_class_name(ferrite_result_class(result)),
           ferrite_result_retryable(result) ? "true" : "false");
    hex(stdout, (ferrite_bytes){(const uint8_t *)hint, strlen(hint)});
    printf(" message=");
    hex(stdout, (ferrite_bytes){(const uint8_t *)message, strlen(message)});
    if (ferrite_result_token(result) != NULL) {
        printf(" token=%s", ferrite_result_token(result));
    }
    if (ferrite_result_reason(result) != NULL) {
        printf(" reason=%s", ferrite_result_reason(result));
    }
    print_failed_check(result);
    printf("\n");
    fflush(stdout);
}

/* Prints pairs. `before` is the number of pairs that were already printed. */
static void tell_pairs(FILE *to, const ferrite_pair *pairs, size_t count, size_t before) {
    for (size_t at = 0; at < count; at++) {
        fputs(before + at == 0 ? "" : ",", to);
        hex(to, pairs[at].key);
        fputs(":", to);
        hex(to, pairs[at].value);
    }
}

/* Prints a result's entries, and returns their number. `before` is the number of entries that were already printed. */
static size_t print_entries(FILE *to, const ferrite_result *result, size_t before) {
    size_t count;
    const ferrite_entry *entries = ferrite_result_entries(result, &count);
    for (size_t at = 0; at < count; at++) {
        tell_pairs(to, &(ferrite_pair){entries[at].key, entries[at].value}, 1, before + at);
        fprintf(to, ":%llu:%llu", (unsigned long long)entries[at].commit_ts, (unsigned long long)entries[at].expires_at_ms);
    }
    return count;
}

static void print_failed_check(const ferrite_result *result) {
    size_t index;
    if (ferrite_result_failed_check(result, &index)) {
        printf(" failed=%zu entries=", index);
        print_entries(stdout, result, 0);
    }
}

static void print_applied(const ferrite_result *result) {
    size_t count;
    print_failed_check(result);
    const int64_t *counters = ferrite_result_counters(result, &count);
    printf(" counters=");
    for (size_t at = 0; at < count; at++) {
        printf("%s%lld", at == 0 ? "" : ",", (long long)counters[at]);
    }
}

static const char *checkpoint_of(const ferrite_result *result) {
    return ferrite_result_checkpoint(result) == NULL ? "" : ferrite_result_checkpoint(result);
}

static void print_changes(const ferrite_result *result) {
    static const char *const kinds[] = {"put", "delete", "delete_range", "ingest"};
    size_t count;
    const ferrite_change *changes = ferrite_result_changes(result, &count);
    printf(" checkpoint=%s snapshot=%s changes=", checkpoint_of(result), ferrite_result_is_snapshot(result) ? "true" : "false");
    for (const ferrite_change *change = changes; change < changes + count; change++) {
        printf("%s%s", change == changes ? "" : ",", kinds[change->kind]);
        ferrite_bytes fields[] = {change->key, change->end_key, change->value, change->old_value};
        for (size_t at = 0; at < 4; at++) {
            printf(":");
            hex(stdout, fields[at]);
        }
        printf("%s:%llu:%llu:%llu:%d", change->has_old_value ? "" : "-", (unsigned long long)change->commit_ts,
               (unsigned long long)change->start_ts, (unsigned long long)change->expires_at_ms, change->is_expiry);
    }
}

static void tell(struct operation *operation, ferrite_result *result) {
    ferrite_bytes value;
    ferrite_checksum checksum;
    uint64_t told;
    size_t count;
    printf("%s ok", operation->id);
    if (operation->is_batch) {
        print_changes(result);
    }
    if (operation->is_apply) {
        print_applied(result);
    }
    if (operation->has_entries) {
        printf(" entries=");
        print_entries(stdout, result, 0);
    }
    if (ferrite_result_outcome(result) != FERRITE_OUTCOME_MISSING) {
        static const char *const outcomes[] = {"", "committed", "rolled_back", "too_old"};
        printf(" outcome=%s", outcomes[ferrite_result_outcome(result)]);
    }
    if (operation->is_swap) {
        printf(" swapped=%s", ferrite_result_swapped(result) ? "true" : "false");
    }
    if (ferrite_result_value(result, &value)) {
        printf(" value=");
        hex(stdout, value);
    } else if (ferrite_result_checksum(result, &checksum)) {
        printf(" number=%llu", (unsigned long long)checksum.pairs);
    } else if (operation->is_expiry) {
        printf(" number=%llu", (unsigned long long)ferrite_result_entries(result, NULL)->expires_at_ms);
    } else if (operation->is_ttl) {
        switch (ferrite_result_ttl(result, &told)) {
            case FERRITE_TTL_KIND_MISSING: printf(" ttl=missing"); break;
            case FERRITE_TTL_KIND_FOREVER: printf(" ttl=forever"); break;
            case FERRITE_TTL_KIND_SECONDS: printf(" ttl=%llu", (unsigned long long)told); break;
        }
    } else if (ferrite_result_number(result, &told)) {
        printf(" number=%llu", (unsigned long long)told);
    } else {
        const ferrite_pair *pairs = ferrite_result_pairs(result, &count);
        if (count > 0) {
            printf(" pairs=");
            tell_pairs(stdout, pairs, count, 0);
        }
    }
    printf("\n");
    fflush(stdout);
}

static void done(void *user, ferrite_result *result);

/* Appends a page to the scan's text. Returns true if the scan has ended. */
static bool add_page(struct operation *operation, ferrite_result *result) {
    size_t count, len;
    char *text;
    const ferrite_pair *pairs = ferrite_result_pairs(result, &count);
    bool is_end = count == 0;
    if (operation->stop > 0 && operation->found + count >= operation->stop) {
        count = operation->stop - operation->found;
        is_end = true;
    }
    FILE *page = must(open_memstream(&text, &len));
    if (operation->has_entries) {
        count = print_entries(page, result, operation->found);
        is_end = count == 0;
    } else {
        tell_pairs(page, pairs, count, operation->found);
    }
    fclose(page);
    operation->pairs = must(realloc(operation->pairs, operation->pairs_len + len + 1));
    memcpy(operation->pairs + operation->pairs_len, text, len + 1);
    operation->pairs_len += len;
    operation->found += count;
    free(text);
    return is_end;
}

/* The callback of every call. */
static void done(void *user, ferrite_result *result) {
    struct operation *operation = user;
    pthread_mutex_lock(&guard);
    bool has_ended = true;
    if (ferrite_result_class(result) != FERRITE_CLASS_OK) {
        tell_failure(operation, result);
    } else if (operation->scan != NULL) {
        has_ended = add_page(operation, result);
        if (has_ended) {
            say(operation->id, "ok %s=%s", operation->has_entries ? "entries" : "pairs", operation->pairs);
        } else {
            ferrite_call_free(operation->call);
            ferrite_scan_next(operation->scan, 0, done, operation, &operation->call);
        }
    } else if (operation->as != NULL) {
        struct held *held = keep(operation->as);
        held->raw = ferrite_result_take_raw(result);
        held->txns = ferrite_result_take_txns(result);
        held->txn = ferrite_result_take_txn(result);
        held->watch = ferrite_result_take_watch(result);
        held->lease = ferrite_result_take_lease(result);
        uint64_t first = held->lease != NULL ? ferrite_lease_token(held->lease) : ferrite_watch_start(held->watch);
        say(operation->id, "ok number=%llu checkpoint=%s", (unsigned long long)first, checkpoint_of(result));
    } else {
        tell(operation, result);
    }
    if (has_ended) {
        end(operation);
    }
    pthread_mutex_unlock(&guard);
    ferrite_result_free(result);
}

/* The decoded arguments of a request. */
struct arguments {
    ferrite_bytes key, value, start, end, expected, wanted;
    ferrite_bytes *keys;
    ferrite_pair *pairs;
    size_t key_count, pair_count;
};

static struct arguments arguments_of(const struct line *line) {
    struct arguments with = {.key = bytes(line, "key"), .value = bytes(line, "value"), .start = bytes(line, "start"), .end = bytes(line, "end"),
                             .expected = bytes(line, "expected"), .wanted = bytes(line, "new")};
    with.keys = keys(line, &with.key_count);
    with.pairs = pairs(line, &with.pair_count);
    return with;
}

static void drop_all(struct arguments *with) {
    drop(with->key), drop(with->value), drop(with->start), drop(with->end), drop(with->expected), drop(with->wanted);
    for (size_t at = 0; at < with->key_count; at++) {
        drop(with->keys[at]);
    }
    for (size_t at = 0; at < with->pair_count; at++) {
        drop(with->pairs[at].key), drop(with->pairs[at].value);
    }
    free(with->keys), free(with->pairs);
}

/* Starts a call on a raw client. Returns false if the verb is unknown. */
static bool start_raw(struct operation *o, const ferrite_raw *raw, const char *verb, const struct line *line, const struct arguments *with) {
    uint64_t ttl = number(line, "ttl_ms");
    if (strcmp(verb, "get") == 0) {
        ferrite_raw_get(raw, with->key, done, o, &o->call);
    } else if (strcmp(verb, "put") == 0) {
        ferrite_raw_put(raw, with->key, with->value, ttl, done, o, &o->call);
    } else if (strcmp(verb, "delete") == 0) {
        ferrite_raw_delete(raw, with->key, done, o, &o->call);
    } else if (strcmp(verb, "batch_get") == 0) {
        ferrite_raw_batch_get(raw, with->keys, with->key_count, done, o, &o->call);
    } else if (strcmp(verb, "batch_put") == 0) {
        ferrite_raw_batch_put(raw, with->pairs, with->pair_count, ttl, done, o, &o->call);
    } else if (strcmp(verb, "batch_delete") == 0) {
        ferrite_raw_batch_delete(raw, with->keys, with->key_count, done, o, &o->call);
    } else if (strcmp(verb, "delete_range") == 0) {
        ferrite_raw_delete_range(raw, with->start, with->end, done, o, &o->call);
    } else if (strcmp(verb, "checksum") == 0) {
        ferrite_raw_checksum(raw, with->start, with->end, done, o, &o->call);
    } else if (strcmp(verb, "ttl") == 0) {
        o->is_ttl = true;
        ferrite_raw_ttl(raw, with->key, done, o, &o->call);
    } else if (strcmp(verb, "compare_and_swap") == 0) {
        o->is_swap = true;
        ferrite_raw_compare_and_swap(raw, with->key, get(line, "expected") ? &with->expected : NULL, get(line, "new") ? &with->wanted : NULL,
                                     done, o, &o->call);
    } else {
        return false;
    }
    return true;
}

static bool start_snapshot(struct operation *o, const ferrite_snapshot *snapshot, const char *verb, const struct arguments *with) {
    if (strcmp(verb, "get") == 0) {
        ferrite_snapshot_get(snapshot, with->key, done, o, &o->call);
    } else if (strcmp(verb, "batch_get") == 0) {
        ferrite_snapshot_batch_get(snapshot, with->keys, with->key_count, done, o, &o->call);
    } else if (strcmp(verb, "get_entry") == 0 || o->is_expiry) {
        ferrite_snapshot_get_entry(snapshot, with->key, done, o, &o->call);
    } else if (strcmp(verb, "stale_time") == 0) {
        ferrite_snapshot_stale_time(snapshot, done, o, &o->call);
    } else if (strcmp(verb, "batch_get_entries") == 0) {
        ferrite_snapshot_batch_get_entries(snapshot, with->keys, with->key_count, done, o, &o->call);
    } else {
        return false;
    }
    return true;
}

static bool start_database(struct operation *o, const ferrite_txns *txns, const char *verb, const struct line *line,
                           const struct arguments *with) {
    if (strcmp(verb, "get") == 0) {
        ferrite_txns_get(txns, with->key, done, o, &o->call);
    } else if (strcmp(verb, "batch_get") == 0) {
        ferrite_txns_batch_get(txns, with->keys, with->key_count, done, o, &o->call);
    } else if (strcmp(verb, "get_entry") == 0 || o->is_expiry) {
        ferrite_txns_get_entry(txns, with->key, done, o, &o->call);
    } else if (strcmp(verb, "put") == 0 && get(line, "expires_at") == NULL) {
        ferrite_txns_put(txns, with->key, with->value, number(line, "ttl_ms"), done, o, &o->call);
    } else if (strncmp(verb, "put", 3) == 0) {
        ferrite_mutation put = {.key = with->key, .value = with->value, .expires_at_ms = number(line, "expires_at")};
        put.kind = strcmp(verb, "put") == 0 ? FERRITE_MUTATION_KIND_PUT : FERRITE_MUTATION_KIND_PUT_KEEPING_TTL;
        ferrite_txns_apply(txns, NULL, 0, &put, 1, done, o, &o->call);
    } else if (strcmp(verb, "delete") == 0) {
        ferrite_txns_delete(txns, with->key, done, o, &o->call);
    } else if (strcmp(verb, "lock") == 0) {
        ferrite_txns_lock(txns, with->key, with->value, get(line, "options"), done, o, &o->call);
    } else if (strcmp(verb, "holder") == 0) {
        ferrite_txns_holder(txns, with->key, done, o, &o->call);
    } else if (strcmp(verb, "begin") == 0) {
        ferrite_txns_begin(txns, get(line, "options"), done, o, &o->call);
    } else if (strcmp(verb, "outcome") == 0) {
        ferrite_txns_outcome(txns, get(line, "token"), done, o, &o->call);
    } else if (strcmp(verb, "timestamp") == 0) {
        ferrite_txns_timestamp(txns, done, o, &o->call);
    } else {
        return false;
    }
    return true;
}

/* Returns the range of a request, whose bounds the caller drops. */
static ferrite_range range_of(const struct line *line) {
    if (get(line, "prefix") == NULL) {
        return (ferrite_range){.start = bytes(line, "start"), .end = bytes(line, "end")};
    }
    ferrite_bytes prefix = bytes(line, "prefix");
    if (!flag(line, "tuple")) {
        return ferrite_prefix_range(prefix, must(malloc(prefix.len + 1)));
    }
    ferrite_tuple *tuple = must(ferrite_tuple_unpack(prefix));
    ferrite_range range = ferrite_tuple_range(tuple);
    range.start.data = memcpy(must(malloc(range.start.len)), range.start.data, range.start.len);
    range.end.data = memcpy(must(malloc(range.end.len)), range.end.data, range.end.len);
    ferrite_tuple_free(tuple);
    drop(prefix);
    return range;
}

static bool start_txn(struct operation *o, const ferrite_txn *txn, const char *verb, const struct line *line, const struct arguments *with) {
    if (strcmp(verb, "get") == 0) {
        ferrite_txn_get(txn, with->key, done, o, &o->call);
    } else if (strcmp(verb, "batch_get") == 0) {
        ferrite_txn_batch_get(txn, with->keys, with->key_count, done, o, &o->call);
    } else if (strcmp(verb, "get_for_update") == 0) {
        ferrite_txn_get_for_update(txn, with->key, done, o, &o->call);
    } else if (strcmp(verb, "batch_get_for_update") == 0) {
        ferrite_txn_batch_get_for_update(txn, with->keys, with->key_count, done, o, &o->call);
    } else if (strcmp(verb, "get_entry") == 0 || o->is_expiry) {
        ferrite_txn_get_entry(txn, with->key, done, o, &o->call);
    } else if (strcmp(verb, "delete_range") == 0) {
        ferrite_range range = range_of(line);
        ferrite_txn_delete_range(txn, range.start, range.end, done, o, &o->call);
        drop(range.start), drop(range.end);
    } else if (strcmp(verb, "guard") == 0) {
        ferrite_txn_guard(txn, find(get(line, "lease"))->lease, done, o, &o->call);
    } else if (strcmp(verb, "put_keeping_ttl") == 0) {
        ferrite_txn_put_keeping_ttl(txn, with->key, with->value, done, o, &o->call);
    } else if (strcmp(verb, "put") == 0 && get(line, "ttl_ms") != NULL) {
        ferrite_txn_put_with_ttl(txn, with->key, with->value, number(line, "ttl_ms"), done, o, &o->call);
    } else if (strcmp(verb, "put") == 0 && get(line, "expires_at") != NULL) {
        ferrite_txn_put_until_ms(txn, with->key, with->value, number(line, "expires_at"), done, o, &o->call);
    } else if (strcmp(verb, "put") == 0) {
        ferrite_txn_put(txn, with->key, with->value, done, o, &o->call);
    } else if (strcmp(verb, "batch_put") == 0) {
        ferrite_txn_batch_put(txn, with->pairs, with->pair_count, done, o, &o->call);
    } else if (strcmp(verb, "insert") == 0) {
        ferrite_txn_insert(txn, with->key, with->value, done, o, &o->call);
    } else if (strcmp(verb, "delete") == 0) {
        ferrite_txn_delete(txn, with->key, done, o, &o->call);
    } else if (strcmp(verb, "lock_keys") == 0) {
        ferrite_txn_lock_keys(txn, with->keys, with->key_count, done, o, &o->call);
    } else if (strcmp(verb, "start_ts") == 0) {
        ferrite_txn_start(txn, done, o, &o->call);
    } else if (strcmp(verb, "savepoint") == 0) {
        ferrite_txn_savepoint(txn, done, o, &o->call);
    } else if (strcmp(verb, "rollback_to") == 0) {
        ferrite_txn_rollback_to(txn, number(line, "savepoint"), done, o, &o->call);
    } else if (strcmp(verb, "commit") == 0) {
        ferrite_txn_commit(txn, done, o, &o->call);
    } else if (strcmp(verb, "rollback") == 0) {
        ferrite_txn_rollback(txn, done, o, &o->call);
    } else {
        return false;
    }
    return true;
}

/* Starts a call on a raw client, database, snapshot or transaction. */
static bool start_on(struct operation *operation, const struct held *on, const char *verb, const struct line *line) {
    struct arguments with = arguments_of(line);
    bool known = on->raw        ? start_raw(operation, on->raw, verb, line, &with)
                 : on->txns     ? start_database(operation, on->txns, verb, line, &with)
                 : on->snapshot ? start_snapshot(operation, on->snapshot, verb, &with)
                                : start_txn(operation, on->txn, verb, line, &with);
    drop_all(&with);
    return known;
}

static void start_scan(struct operation *operation, const struct held *on, const struct line *line) {
    ferrite_range range = range_of(line);
    uint64_t limit = number(line, "limit");
    range.limit = get(line, "limit") == NULL ? NULL : &limit;
    range.reverse = flag(line, "reverse");
    range.keys_only = flag(line, "keys_only");
    operation->scan = operation->has_entries ? ferrite_snapshot_scan_entries(on->snapshot, &range)
                      : on->raw              ? ferrite_raw_scan(on->raw, &range)
                      : on->txns             ? ferrite_txns_scan(on->txns, &range)
                      : on->snapshot         ? ferrite_snapshot_scan(on->snapshot, &range)
                                             : ferrite_txn_scan(on->txn, &range);
    operation->stop = number(line, "stop");
    ferrite_scan_next(operation->scan, 0, done, operation, &operation->call);
    drop(range.start), drop(range.end);
}

static void start_watch(struct operation *operation, const struct held *on, const struct line *line) {
    char options[256];
    const char *match = get(line, "match"), *given = get(line, "options");
    snprintf(options, sizeof options, "match=%s,%s", match, given == NULL ? "" : given);
    ferrite_bytes start = bytes(line, "start"), end = bytes(line, "end");
    if (on->raw != NULL) {
        ferrite_raw_watch(on->raw, start, end, options, done, operation, &operation->call);
    } else {
        ferrite_txns_watch(on->txns, start, end, options, done, operation, &operation->call);
    }
    drop(start), drop(end);
}

/* Each `next_` function decodes the field of a check or mutation at `*text`, and advances to the following one. */
static size_t skip_field(const char **text) {
    size_t len = strcspn(*text, ":,");
    *text += len + ((*text)[len] != '\0');
    return len;
}

static uint32_t next_kind(const char **text, const char *const names[]) {
    const char *field = *text;
    size_t len = skip_field(text);
    uint32_t kind = 0;
    while (names[kind] != NULL && strncmp(names[kind], field, len) != 0) {
        kind++;
    }
    return kind;
}

static ferrite_bytes next_bytes(const char **text) {
    const char *field = *text;
    return unhex(field, skip_field(text));
}

/* A negative number wraps around, so that a cast restores it. */
static uint64_t next_number(const char **text) {
    uint64_t number = strtoull(*text, NULL, 10);
    skip_field(text);
    return number;
}

static void start_apply(struct operation *operation, const ferrite_txns *txns, const struct line *line) {
    static const char *const check_kinds[] = {"exists", "absent", "value", "commit_ts", "at_least", "at_most", NULL};
    static const char *const mutation_kinds[] = {"put", "delete", "add", "min", "max", "keep", NULL};
    const char *check_text = get(line, "checks"), *mutation_text = get(line, "mutations");
    size_t check_count = items(check_text), mutation_count = items(mutation_text);
    ferrite_check *checks = must(calloc(check_count + 1, sizeof *checks));
    ferrite_mutation *mutations = must(calloc(mutation_count + 1, sizeof *mutations));
    for (size_t at = 0; at < check_count; at++) {
        checks[at].kind = next_kind(&check_text, check_kinds);
        checks[at].key = next_bytes(&check_text);
        checks[at].value = next_bytes(&check_text);
        checks[at].commit_ts = next_number(&check_text);
    }
    for (size_t at = 0; at < mutation_count; at++) {
        mutations[at].kind = next_kind(&mutation_text, mutation_kinds);
        mutations[at].key = next_bytes(&mutation_text);
        mutations[at].value = next_bytes(&mutation_text);
        mutations[at].operand = (int64_t)next_number(&mutation_text);
        mutations[at].ttl_ms = next_number(&mutation_text);
        mutations[at].expires_at_ms = next_number(&mutation_text);
    }
    const struct held *guarding = find(get(line, "lease"));
    if (guarding != NULL) {
        checks[check_count] = ferrite_lease_guard(guarding->lease);
    }
    operation->is_apply = true;
    size_t all_checks = check_count + (guarding != NULL);
    auto apply = strcmp(line->operation, "txns.apply") == 0 ? ferrite_txns_apply : ferrite_txns_try_apply;
    apply(txns, checks, all_checks, mutations, mutation_count, done, operation, &operation->call);
    for (size_t at = 0; at < check_count; at++) {
        drop(checks[at].key), drop(checks[at].value);
    }
    for (size_t at = 0; at < mutation_count; at++) {
        drop(mutations[at].key), drop(mutations[at].value);
    }
    free(checks), free(mutations);
}

/* A run. It blocks, so it has its own thread. */
struct run {
    struct operation *operation;
    const ferrite_txns *txns;
    ferrite_bytes key;
    char options[128], value[24];
    uint64_t conflicts, calls;
    bool then_fails, then_commits, then_runs;
    /* The error of the function's last call. */
    ferrite_result *error;
    ferrite_call *call;
};

/* Waits for the run's call, and keeps its result if it is an error. Parses its value into `number`, unless that is NULL. */
static bool succeeded(struct run *run, long long *number) {
    ferrite_result *result = ferrite_call_wait(run->call);
    ferrite_call_free(run->call);
    if (ferrite_result_class(result) != FERRITE_CLASS_OK) {
        run->error = result;
        return false;
    }
    ferrite_bytes value;
    if (number != NULL && ferrite_result_value(result, &value)) {
        for (size_t at = 0; at < value.len; at++) {
            *number = *number * 10 + (value.data[at] - '0');
        }
    }
    ferrite_result_free(result);
    return true;
}

static bool increment(void *user, const ferrite_txn *txn) {
    struct run *run = user;
    long long number = 0;
    ferrite_result_free(run->error);
    run->error = NULL;
    run->calls++;
    ferrite_txn_get_for_update(txn, run->key, NULL, NULL, &run->call);
    if (!succeeded(run, &number)) {
        return false;
    }
    if (run->calls <= run->conflicts) {
        ferrite_mutation add = {.kind = FERRITE_MUTATION_KIND_ADD, .key = run->key, .operand = 100};
        ferrite_txns_apply(run->txns, NULL, 0, &add, 1, NULL, NULL, &run->call);
        if (!succeeded(run, NULL)) {
            return false;
        }
    }
    snprintf(run->value, sizeof run->value, "%lld", number + 1);
    ferrite_txn_put(txn, run->key, (ferrite_bytes){(const uint8_t *)run->value, strlen(run->value)}, NULL, NULL, &run->call);
    if (!succeeded(run, NULL) || run->then_fails) {
        return false;
    }
    if (run->then_runs) {
        run->error = ferrite_txns_run(run->txns, NULL, increment, run);
        return false;
    }
    if (run->then_commits) {
        ferrite_txn_commit(txn, NULL, NULL, &run->call);
        return succeeded(run, NULL);
    }
    return true;
}

static void *serve_run(void *user) {
    struct run *run = user;
    ferrite_result *result = ferrite_txns_run(run->txns, run->options, increment, run);
    pthread_mutex_lock(&guard);
    if (ferrite_result_class(result) == FERRITE_CLASS_OK) {
        printf("%s ok number=%llu value=", run->operation->id, (unsigned long long)run->calls);
        hex(stdout, (ferrite_bytes){(const uint8_t *)run->value, strlen(run->value)});
        printf("\n");
        fflush(stdout);
    } else if (run->error == NULL && run->then_fails) {
        say(run->operation->id, "ok number=%llu", (unsigned long long)run->calls);
    } else {
        tell_failure(run->operation, run->error != NULL ? run->error : result);
    }
    ferrite_result_free(result);
    ferrite_result_free(run->error);
    drop(run->key);
    end(run->operation);
    free(run);
    pthread_mutex_unlock(&guard);
    return NULL;
}

/* The case keeps the client until the run has responded. */
static bool start_run(struct operation *operation, const ferrite_txns *txns, const struct line *line) {
    const char *options = get(line, "options"), *then = get(line, "then");
    struct run *run = must(calloc(1, sizeof *run));
    run->operation = operation;
    run->txns = txns;
    run->key = bytes(line, "key");
    run->conflicts = number(line, "conflicts");
    run->then_fails = then != NULL && strcmp(then, "fail") == 0;
    run->then_commits = then != NULL && strcmp(then, "commit") == 0;
    run->then_runs = then != NULL && strcmp(then, "run") == 0;
    snprintf(run->options, sizeof run->options, "%s", options == NULL ? "" : options);
    pthread_t thread;
    return pthread_create(&thread, NULL, serve_run, run) == 0 && pthread_detach(thread) == 0;
}

/* Starts the requested operation. Returns false if it is unknown. The caller holds the lock. */
static bool start(struct operation *operation, const struct line *line) {
    const char *as = get(line, "as"), *dot = strchr(line->operation, '.');
    const struct held *on = find(get(line, "on"));
    if (dot == NULL) {
        return false;
    }
    if (as != NULL) {
        operation->as = must(strdup(as));
    }
    operation->has_entries = strstr(dot, "_entr") != NULL;
    operation->is_expiry = strcmp(dot, ".expiry") == 0;
    if (strcmp(line->operation, "raw.connect") == 0) {
        ferrite_raw_connect(get(line, "endpoints"), get(line, "options"), done, operation, &operation->call);
    } else if (strcmp(line->operation, "txns.connect") == 0) {
        ferrite_open(get(line, "endpoints"), get(line, "options"), done, operation, &operation->call);
    } else if (on == NULL) {
        return false;
    } else if (strcmp(dot, ".scan") == 0 || strcmp(dot, ".scan_entries") == 0) {
        start_scan(operation, on, line);
    } else if (strcmp(dot, ".watch") == 0) {
        start_watch(operation, on, line);
    } else if (on->watch != NULL) {
        operation->is_batch = true;
        ferrite_watch_next(on->watch, done, operation, &operation->call);
    } else if (strcmp(dot, ".lost") == 0) {
        ferrite_lease_lost(on->lease, done, operation, &operation->call);
    } else if (strcmp(dot, ".release") == 0) {
        ferrite_lease_release(on->lease, done, operation, &operation->call);
    } else if (strcmp(dot, ".run") == 0) {
        return start_run(operation, on->txns, line);
    } else if (strstr(dot, "apply") != NULL) {
        start_apply(operation, on->txns, line);
    } else {
        return start_on(operation, on, dot + 1, line);
    }
    return true;
}

/* Prints the metrics, which are available immediately. */
static void tell_metrics(const char *id, const struct held *on) {
    ferrite_bytes text;
    ferrite_result *result = on->raw != NULL ? ferrite_raw_metrics(on->raw) : ferrite_txns_metrics(on->txns);
    printf("%s ok", id);
    if (ferrite_result_value(result, &text)) {
        printf(" value=");
        hex(stdout, text);
    }
    printf("\n");
    fflush(stdout);
    ferrite_result_free(result);
}

static void serve(const struct line *line) {
    const char *call = get(line, "call");
    const struct held *on = find(get(line, "on"));
    if (strcmp(line->operation, "cancel") == 0) {
        for (struct operation *at = under_way; at != NULL; at = at->next) {
            if (strcmp(at->id, call) == 0) {
                ferrite_call_cancel(at->call);
            }
        }
        say(line->id, "ok");
    } else if (strcmp(line->operation, "drop") == 0) {
        forget(get(line, "on"));
        say(line->id, "ok");
    } else if (strcmp(line->operation, "lease.is_held") == 0 && on != NULL) {
        say(line->id, "ok number=%d", ferrite_lease_is_held(on->lease));
    } else if (strcmp(line->operation, "txns.snapshot") == 0 && on != NULL) {
        const char *from = get(line, "read_from");
        uint32_t read_from = from == NULL                   ? FERRITE_READ_FROM_LEADER
                             : strcmp(from, "replica") == 0 ? FERRITE_READ_FROM_REPLICA
                                                            : FERRITE_READ_FROM_STALE;
        ferrite_snapshot *snapshot = ferrite_txns_snapshot_from(on->txns, number(line, "ts"), read_from);
        keep(get(line, "as"))->snapshot = snapshot;
        say(line->id, "ok");
    } else if (strcmp(line->operation, "txns.stale_snapshot") == 0 && on != NULL) {
        ferrite_range range = range_of(line);
        ferrite_snapshot *snapshot = ferrite_txns_stale_snapshot(on->txns, range.start, range.end);
        drop(range.start), drop(range.end);
        keep(get(line, "as"))->snapshot = snapshot;
        say(line->id, "ok");
    } else if (strcmp(line->operation, "raw.with_replica_reads") == 0 && on != NULL) {
        ferrite_raw *raw = ferrite_raw_with_replica_reads(on->raw);
        keep(get(line, "as"))->raw = raw;
        say(line->id, "ok");
    } else if (on != NULL && strstr(line->operation, ".with_deadline") != NULL) {
        uint64_t deadline = number(line, "deadline_ms");
        ferrite_raw *raw = ferrite_raw_with_deadline(on->raw, deadline);
        ferrite_txns *txns = ferrite_txns_with_deadline(on->txns, deadline);
        struct held *held = keep(get(line, "as"));
        held->raw = raw;
        held->txns = txns;
        say(line->id, "ok");
    } else if (on != NULL && strstr(line->operation, ".close") != NULL) {
        ferrite_raw_close(on->raw);
        ferrite_txns_close(on->txns);
        say(line->id, "ok");
    } else if (on != NULL && strstr(line->operation, ".metrics") != NULL) {
        tell_metrics(line->id, on);
    } else {
        struct operation *operation = must(calloc(1, sizeof *operation));
        operation->id = must(strdup(line->id));
        operation->next = under_way;
        under_way = operation;
        if (!start(operation, line)) {
            say(line->id, "error class=case retryable=false");
            end(operation);
        }
    }
}

int main(void) {
    char *text = NULL;
    size_t room = 0;
    while (getline(&text, &room, stdin) > 0) {
        struct line line = {0};
        char *rest;
        line.id = strtok_r(text, " \n", &rest);
        line.operation = strtok_r(NULL, " \n", &rest);
        for (char *part = strtok_r(NULL, " \n", &rest); part != NULL && line.count < PARTS_MAX; part = strtok_r(NULL, " \n", &rest)) {
            char *equals = strchr(part, '=');
            *equals = '\0';
            line.names[line.count] = part;
            line.values[line.count++] = equals + 1;
        }
        pthread_mutex_lock(&guard);
        serve(&line);
        pthread_mutex_unlock(&guard);
    }
    free(text);
    pthread_mutex_lock(&guard);
    while (under_way != NULL) {
        pthread_cond_wait(&idle, &guard);
    }
    while (handles != NULL) {
        forget(handles->name);
    }
    pthread_mutex_unlock(&guard);
}
