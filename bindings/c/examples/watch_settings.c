/* Prints the settings, changes them, and prints the changes as the watch reports them: `watch_settings [ENDPOINTS]`. */
#include "example.h"

static void print_changes(const ferrite_result *batch) {
    size_t count;
    const ferrite_change *changes = ferrite_result_changes(batch, &count);
    for (const ferrite_change *change = changes; change < changes + count; change++) {
        if (change->kind == FERRITE_CHANGE_KIND_PUT) {
            printf("%.*s = %.*s\n", (int)change->key.len, (const char *)change->key.data, (int)change->value.len,
                   (const char *)change->value.data);
        } else {
            printf("%.*s was deleted\n", (int)change->key.len, (const char *)change->key.data);
        }
    }
}

static bool write_settings(void *unused, const ferrite_txn *txn) {
    (void)unused;
    return done(CALL(ferrite_txn_put, txn, text("settings/color"), text("blue"))) &&
           done(CALL(ferrite_txn_delete, txn, text("settings/size")));
}

/* Returns the commit timestamp. */
static uint64_t change_settings(const ferrite_txns *txns) {
    uint64_t commit_ts = 0;
    ferrite_result *result = must(ferrite_txns_run(txns, NULL, write_settings, NULL));
    ferrite_result_number(result, &commit_ts);
    ferrite_result_free(result);
    return commit_ts;
}

int main(int count, char *arguments[]) {
    ferrite_result *result = must(CALL(ferrite_open, count > 1 ? arguments[1] : pd, client_options()));
    ferrite_txns *txns = ferrite_result_take_txns(result);
    ferrite_result_free(result);
    result = must(CALL(ferrite_txns_watch, txns, text("settings/"), text(""), "match=prefix,snapshot"));
    ferrite_watch *watch = ferrite_result_take_watch(result);
    ferrite_result_free(result);

    uint64_t commit_ts = change_settings(txns);
    /* A service would store ferrite_result_checkpoint(), and resume with the option `after`. */
    for (uint64_t reached = 0; reached < commit_ts;) {
        result = must(CALL(ferrite_watch_next, watch));
        print_changes(result);
        ferrite_result_number(result, &reached);
        ferrite_result_free(result);
    }
    ferrite_watch_free(watch);
    ferrite_txns_free(txns);
}
