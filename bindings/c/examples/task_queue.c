/* A transactional task queue for many workers. Each task completes exactly once, even if a worker crashes.
 *
 *     task_queue [--pd ADDRESSES] [--ca FILE --cert FILE --key FILE] [--tasks N] [--workers N]
 *
 * Tasks are stored under `queue/todo/`. A worker locks one, and moves it to `queue/done/` in the transaction that writes
 * its result. No other worker can therefore complete it.
 */
#include <pthread.h>

#include "txns.h"

/* The number of tasks that a worker scans to find an unlocked one. */
enum { LOOK_AT = 32, WORKERS_MAX = 64 };
static const char *todo = "queue/todo/", *after_todo = "queue/todo0";
static const char *finished = "queue/done/", *after_finished = "queue/done0";

static long tasks = 100, workers = 8;
static ferrite_txns *txns;

enum outcome { TOOK_ONE, NONE_FREE, NONE_LEFT, AGAIN };

struct worker {
    pthread_t thread;
    long number, done;
    /* The outcome of its last attempt. */
    enum outcome outcome;
};

/* Runs a task whose key the transaction has locked. */
static enum outcome do_task(const ferrite_txn *txn, ferrite_bytes task, long input, long worker) {
    char record[64], value[64];
    size_t prefix = strlen(todo);
    snprintf(record, sizeof record, "%s%.*s", finished, (int)(task.len - prefix), (const char *)task.data + prefix);
    snprintf(value, sizeof value, "%ld by worker %ld", input * input, worker);
    bool is_moved = done(CALL(ferrite_txn_put, txn, text(record), text(value))) && done(CALL(ferrite_txn_delete, txn, task));
    return is_moved ? TOOK_ONE : AGAIN;
}

/* Runs the first task that no other worker has locked. */
static enum outcome take_one(const ferrite_txn *txn, const ferrite_pair *pairs, size_t count, long worker) {
    uint64_t savepoint = 0;
    ferrite_result *saved = must(CALL(ferrite_txn_savepoint, txn));
    ferrite_result_number(saved, &savepoint);
    ferrite_result_free(saved);
    for (size_t at = 0; at < count; at++) {
        ferrite_result *result = CALL(ferrite_txn_get_for_update, txn, pairs[at].key);
        ferrite_class class = ferrite_result_class(result);
        ferrite_bytes task;
        bool is_there = ferrite_result_value(result, &task);
        long input = is_there ? number(task) : 0;
        bool is_taken = class == FERRITE_CLASS_LOCKED;
        /* A failed lock would fail the commit. */
        bool is_read = is_taken ? done(CALL(ferrite_txn_rollback_to, txn, savepoint)) : is_done(result);
        ferrite_result_free(result);
        if (!is_read) {
            return AGAIN;
        }
        /* Skip a task that another worker has locked or completed. */
        if (is_there && !is_taken) {
            return do_task(txn, pairs[at].key, input, worker);
        }
    }
    return count == 0 ? NONE_LEFT : NONE_FREE;
}

/* Returns false after an error, and is then called again. */
static bool try_to_work(void *user, const ferrite_txn *txn) {
    struct worker *worker = user;
    ferrite_range look = range(todo, after_todo);
    look.limit = &(uint64_t){LOOK_AT};
    ferrite_scan *scan = ferrite_txn_scan(txn, &look);
    ferrite_result *page = CALL(ferrite_scan_next, scan, LOOK_AT);
    size_t count;
    const ferrite_pair *pairs = ferrite_result_pairs(page, &count);
    worker->outcome = is_done(page) ? take_one(txn, pairs, count, worker->number) : AGAIN;
    ferrite_result_free(page);
    ferrite_scan_free(scan);
    return worker->outcome != AGAIN;
}

static void *work(void *user) {
    struct worker *worker = user;
    do {
        /* The lock protects a task. A serializable scan would conflict with every other worker. */
        must_do(ferrite_txns_run(txns, "pessimistic,lock-wait=no,serializable=false", try_to_work, worker));
        worker->done += worker->outcome == TOOK_ONE;
    } while (worker->outcome != NONE_LEFT);
    return NULL;
}

/* Adds all tasks, and deletes those of an earlier run. */
static bool add(void *unused, const ferrite_txn *txn) {
    (void)unused;
    char name[64], input[24];
    bool is_written = done(CALL(ferrite_txn_delete_range, txn, text(todo), text(after_todo)));
    is_written = is_written && done(CALL(ferrite_txn_delete_range, txn, text(finished), text(after_finished)));
    for (long task = 0; is_written && task < tasks; task++) {
        snprintf(name, sizeof name, "%s%06ld", todo, task);
        snprintf(input, sizeof input, "%ld", task);
        is_written = done(CALL(ferrite_txn_put, txn, text(name), text(input)));
    }
    return is_written;
}

int main(int count, char *arguments[]) {
    read_flags(count, arguments, (const struct flag[]){{"--tasks", NULL, &tasks}, {"--workers", NULL, &workers}, {0}});
    workers = workers < WORKERS_MAX ? workers : WORKERS_MAX;
    txns = connect_txns();
    must_do(ferrite_txns_run(txns, NULL, add, NULL));
    struct worker all[WORKERS_MAX] = {0};
    for (long at = 0; at < workers; at++) {
        all[at].number = at;
        pthread_create(&all[at].thread, NULL, work, &all[at]);
    }
    long by = 0, done = 0;
    for (long at = 0; at < workers; at++) {
        pthread_join(all[at].thread, NULL);
        by += all[at].done > 0;
        done += all[at].done;
    }
    ferrite_snapshot *snapshot = ferrite_txns_snapshot(txns, 0);
    long records = count_of(snapshot, range(finished, after_finished)), left = count_of(snapshot, range(todo, after_todo));
    expect(done == tasks, "done", done, tasks);
    expect(records == tasks, "results", records, tasks);
    expect(left == 0, "left", left, 0);
    printf("%ld tasks done once each, by %ld workers\n", records, by);
    ferrite_snapshot_free(snapshot);
    ferrite_txns_free(txns);
}
