/* An inventory with pessimistic locks. Concurrent buyers never buy the same item twice.
 *
 *     inventory [--pd ADDRESSES] [--ca FILE --cert FILE --key FILE] [--stock N] [--buyers N]
 */
#include <pthread.h>
#include <stdatomic.h>

#include "txns.h"

enum { ITEMS = 2, THREADS = 8 };
static const char *items[ITEMS] = {"inventory/apples", "inventory/pears"};
static const char *sold = "inventory/sold/", *after_sold = "inventory/sold0";

static long stock = 20, buyers = 32;
static ferrite_txns *txns;
static atomic_long next_buyer, served;

struct purchase {
    long buyer;
    bool is_bought;
};

/* Buys one of each item, or nothing. Returns false after an error, and is then called again. */
static bool try_to_buy(void *user, const ferrite_txn *txn) {
    struct purchase *purchase = user;
    long left[ITEMS];
    char value[24], record[64];
    purchase->is_bought = false;
    /* All buyers lock the items in the same order, which prevents deadlocks. */
    for (int at = 0; at < ITEMS; at++) {
        ferrite_result *result = CALL(ferrite_txn_get_for_update, txn, text(items[at]));
        bool is_read = is_done(result);
        ferrite_bytes found;
        left[at] = is_read && ferrite_result_value(result, &found) ? number(found) : 0;
        ferrite_result_free(result);
        if (left[at] == 0) {
            return is_read;
        }
    }
    for (int at = 0; at < ITEMS; at++) {
        snprintf(value, sizeof value, "%ld", left[at] - 1);
        if (!done(CALL(ferrite_txn_put, txn, text(items[at]), text(value)))) {
            return false;
        }
    }
    purchase->is_bought = true;
    snprintf(record, sizeof record, "%s%06ld", sold, purchase->buyer);
    return done(CALL(ferrite_txn_insert, txn, text(record), text("one of each")));
}

static bool buy(long buyer) {
    struct purchase purchase = {.buyer = buyer};
    must_do(ferrite_txns_run(txns, "pessimistic", try_to_buy, &purchase));
    return purchase.is_bought;
}

static void *serve(void *unused) {
    for (long buyer = next_buyer++; buyer < buyers; buyer = next_buyer++) {
        served += buy(buyer);
    }
    return unused;
}

/* Resets the stock, and deletes the sales of an earlier run. */
static bool fill(void *unused, const ferrite_txn *txn) {
    (void)unused;
    char value[24];
    snprintf(value, sizeof value, "%ld", stock);
    bool is_written = done(CALL(ferrite_txn_delete_range, txn, text(sold), text(after_sold)));
    for (int at = 0; is_written && at < ITEMS; at++) {
        is_written = done(CALL(ferrite_txn_put, txn, text(items[at]), text(value)));
    }
    return is_written;
}

static long left_of(const ferrite_snapshot *snapshot, const char *item) {
    ferrite_result *result = must(CALL(ferrite_snapshot_get, snapshot, text(item)));
    ferrite_bytes value;
    long left = ferrite_result_value(result, &value) ? number(value) : -1;
    ferrite_result_free(result);
    return left;
}

int main(int count, char *arguments[]) {
    read_flags(count, arguments, (const struct flag[]){{"--stock", NULL, &stock}, {"--buyers", NULL, &buyers}, {0}});
    txns = connect_txns();
    must_do(ferrite_txns_run(txns, NULL, fill, NULL));
    pthread_t threads[THREADS];
    for (int at = 0; at < THREADS; at++) {
        pthread_create(&threads[at], NULL, serve, NULL);
    }
    for (int at = 0; at < THREADS; at++) {
        pthread_join(threads[at], NULL);
    }
    ferrite_snapshot *snapshot = ferrite_txns_snapshot(txns, 0);
    long records = count_of(snapshot, range(sold, after_sold)), wanted = stock < buyers ? stock : buyers;
    expect(served == wanted, "served", served, wanted);
    expect(records == served, "sold", records, served);
    for (int at = 0; at < ITEMS; at++) {
        long left = left_of(snapshot, items[at]);
        expect(left == stock - records, items[at], left, stock - records);
    }
    printf("%ld of %ld buyers served, %ld of each left\n", (long)served, buyers, stock - records);
    ferrite_snapshot_free(snapshot);
    ferrite_txns_free(txns);
}
