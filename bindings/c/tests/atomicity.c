/* The C program of the atomicity test; see bindings/conformance/src/atomicity/mod.rs. Each transaction has a thread. */
#define _POSIX_C_SOURCE 200809L
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "ferrite_client.h"

enum { STEPS_MAX = 16 };

struct step {
    char idiom[16], operation[16], key[128], value[128];
    long pause_ms;
    /* Set from the start of a `together` step until the next `join`. */
    ferrite_call *call;
    const char *outcome;
};

static ferrite_txns *txns;

static ferrite_bytes text(const char *text) {
    return (ferrite_bytes){(const uint8_t *)text, strlen(text)};
}

static bool is(const char *a, const char *b) {
    return strcmp(a, b) == 0;
}

static ferrite_result *result_of(ferrite_call *call) {
    ferrite_result *result = ferrite_call_wait(call);
    ferrite_call_free(call);
    return result;
}

/* Waits for a call, and returns its outcome. Stores the number in its result, if it has one and `number` is not NULL. */
static const char *look_at(ferrite_call *call, uint64_t *number) {
    ferrite_result *result = result_of(call);
    const char *outcome = ferrite_class_name(ferrite_result_class(result));
    ferrite_result_number(result, number);
    ferrite_result_free(result);
    return outcome;
}

static void discard(void *user, ferrite_result *result) {
    (void)user;
    ferrite_result_free(result);
}

static ferrite_call *start(ferrite_txn *txn, const struct step *step, uint64_t savepoint, ferrite_done done) {
    ferrite_call *call;
    if (is(step->operation, "put")) {
        ferrite_txn_put(txn, text(step->key), text(step->value), done, NULL, &call);
    } else if (is(step->operation, "insert")) {
        ferrite_txn_insert(txn, text(step->key), text(step->value), done, NULL, &call);
    } else if (is(step->operation, "lock")) {
        ferrite_txn_get_for_update(txn, text(step->key), done, NULL, &call);
    } else if (is(step->operation, "savepoint")) {
        ferrite_txn_savepoint(txn, done, NULL, &call);
    } else if (is(step->operation, "undo")) {
        ferrite_txn_rollback_to(txn, savepoint, done, NULL, &call);
    } else {
        ferrite_txn_commit(txn, done, NULL, &call);
    }
    return call;
}

static void perform(ferrite_txn *txn, struct step *step, uint64_t *savepoint) {
    const struct timespec pause = {.tv_nsec = step->pause_ms * 1000000};
    bool is_ignored = is(step->idiom, "ignore");
    ferrite_call *call = start(txn, step, *savepoint, is_ignored ? discard : NULL);
    if (is(step->idiom, "together")) {
        step->call = call;
        return;
    }
    if (is(step->idiom, "wait")) {
        step->outcome = look_at(call, savepoint);
        nanosleep(&pause, NULL);
        return;
    }
    if (!is(step->idiom, "interrupt")) {
        nanosleep(&pause, NULL);
    }
    if (!is_ignored) {
        ferrite_call_cancel(call);
        step->outcome = "cancelled";
    }
    if (is(step->idiom, "cancel")) {
        step->outcome = look_at(call, NULL);
    } else {
        ferrite_call_free(call);
    }
}

static void *transact(void *request) {
    int id, deadline, lock_wait, is_pessimistic, used;
    char options[128];
    if (sscanf(request, "%d txn deadline=%d lock_wait=%d pessimistic=%d steps=%n", &id, &deadline, &lock_wait, &is_pessimistic, &used) != 4) {
        abort();
    }
    snprintf(options, sizeof options, "deadline=%dms,lock-wait=%dms,pessimistic=%s", deadline, lock_wait, is_pessimistic ? "true" : "false");
    ferrite_call *call;
    ferrite_txns_begin(txns, options, NULL, NULL, &call);
    ferrite_result *begun = result_of(call);
    ferrite_txn *txn = ferrite_result_take_txn(begun);
    ferrite_result_free(begun);

    struct step steps[STEPS_MAX];
    size_t count = 0;
    uint64_t savepoint = 0;
    char *rest;
    for (char *part = strtok_r((char *)request + used, ",", &rest); part != NULL; part = strtok_r(NULL, ",", &rest)) {
        struct step *step = &steps[count++];
        *step = (struct step){.outcome = "-"};
        sscanf(part, "%15[^:]:%15[^:]:%127[^:]:%127[^:]:%ld", step->idiom, step->operation, step->key, step->value, &step->pause_ms);
        if (!is(step->operation, "join")) {
            perform(txn, step, &savepoint);
            continue;
        }
        for (struct step *earlier = steps; earlier < step; earlier++) {
            if (earlier->call != NULL) {
                earlier->outcome = look_at(earlier->call, NULL);
                earlier->call = NULL;
            }
        }
    }
    ferrite_txn_free(txn);
    free(request);

    flockfile(stdout);
    printf("%d ok outcomes=", id);
    for (size_t at = 0; at < count; at++) {
        ferrite_call_free(steps[at].call);
        printf("%s%s", steps[at].outcome, at + 1 < count ? "," : "\n");
    }
    fflush(stdout);
    funlockfile(stdout);
    return NULL;
}

int main(int count, char *arguments[]) {
    ferrite_call *call;
    ferrite_open(arguments[count - 1], "keyspace=DEFAULT,deadline=60s", NULL, NULL, &call);
    ferrite_result *connected = result_of(call);
    txns = ferrite_result_take_txns(connected);
    if (txns == NULL) {
        fprintf(stderr, "%s\n", ferrite_result_message(connected));
        return 1;
    }
    ferrite_result_free(connected);
    for (char line[4096]; fgets(line, sizeof line, stdin) != NULL;) {
        pthread_t thread;
        if (pthread_create(&thread, NULL, transact, strdup(line)) != 0) {
            return 1;
        }
        pthread_detach(thread);
    }
}
