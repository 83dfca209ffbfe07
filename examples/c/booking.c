/* The booking service of examples/README.md: `booking [ENDPOINT]`. */
#define _POSIX_C_SOURCE 200809L
#include <ferrite_client.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* Calls a function of the library, waits for `result`, and is true if it succeeded. The result is valid until the next call. */
#define CALL(function, ...) (function(__VA_ARGS__, NULL, NULL, &call), finish_call())
static ferrite_call *call;
static ferrite_result *result;

struct request {
    /* ("show", SHOW), ("seat", SHOW) and ("seat", SHOW, CUSTOMER). */
    ferrite_tuple *show, *seats, *seat;
    uint64_t ttl_ms;
    char response[32];
};

static bool keep_result(ferrite_result *latest) {
    ferrite_result_free(result);
    result = latest;
    if (ferrite_result_class(result) != FERRITE_CLASS_OK) {
        fprintf(stderr, "booking: %s (%s)\n", ferrite_result_message(result), ferrite_result_hint(result));
        return false;
    }
    return true;
}

static bool finish_call(void) {
    ferrite_result *latest = ferrite_call_wait(call);
    ferrite_call_free(call);
    return keep_result(latest);
}

static void must(bool has_succeeded) {
    if (!has_succeeded) exit(1);
}

static ferrite_bytes text(const char *text) {
    return (ferrite_bytes){(const uint8_t *)text, strlen(text)};
}

static ferrite_tuple *pack(const char *kind, const char *show, const char *customer) {
    ferrite_element elements[] = {
        {.kind = FERRITE_ELEMENT_KIND_TEXT, .bytes = text(kind)},
        {.kind = FERRITE_ELEMENT_KIND_TEXT, .bytes = text(show)},
        {.kind = FERRITE_ELEMENT_KIND_TEXT, .bytes = text(customer == NULL ? "" : customer)},
    };
    return ferrite_tuple_pack(elements, customer == NULL ? 2 : 3);
}

/* Sets a key permanently if it passes a check. */
static bool put_if(const ferrite_txns *db, ferrite_check_kind kind, const ferrite_tuple *key, const char *value) {
    ferrite_check check = {.kind = kind, .key = ferrite_tuple_key(key)};
    ferrite_mutation put = {.kind = FERRITE_MUTATION_KIND_PUT, .key = check.key, .value = text(value)};
    must(CALL(ferrite_txns_try_apply, db, &check, 1, &put, 1));
    return !ferrite_result_failed_check(result, NULL);
}

static bool count_keys(const ferrite_txn *txn, ferrite_range range, size_t *total) {
    ferrite_scan *scan = ferrite_txn_scan(txn, &range);
    size_t count = 1;
    for (*total = 0; count > 0 && CALL(ferrite_scan_next, scan, 0); *total += count) {
        ferrite_result_pairs(result, &count);
    }
    ferrite_scan_free(scan);
    return count == 0;
}

static bool respond(struct request *request, ferrite_bytes response) {
    return snprintf(request->response, sizeof request->response, "%.*s", (int)response.len, (const char *)response.data) >= 0;
}

/* The transaction is serializable, so it commits only if no seat was taken since it counted them. */
static bool hold(void *user, const ferrite_txn *txn) {
    struct request *request = user;
    ferrite_bytes seat = ferrite_tuple_key(request->seat), value;
    char seats[32];
    size_t taken;
    if (!CALL(ferrite_txn_get, txn, ferrite_tuple_key(request->show))) return false;
    if (!ferrite_result_value(result, &value)) return respond(request, text("no such show"));
    snprintf(seats, sizeof seats, "%.*s", (int)value.len, (const char *)value.data);
    if (!CALL(ferrite_txn_get, txn, seat)) return false;
    if (ferrite_result_value(result, &value)) return respond(request, value);
    if (!count_keys(txn, ferrite_tuple_range(request->seats), &taken)) return false;
    if (taken >= strtoul(seats, NULL, 10)) return respond(request, text("sold out"));
    return CALL(ferrite_txn_put_with_ttl, txn, seat, text("held"), request->ttl_ms) && respond(request, text("held"));
}

static void list(const ferrite_txns *db, ferrite_range range) {
    ferrite_scan *scan = ferrite_txns_scan(db, &range);
    const char *separator = "";
    for (size_t count = 1; count > 0;) {
        must(CALL(ferrite_scan_next, scan, 0));
        const ferrite_pair *seats = ferrite_result_pairs(result, &count);
        for (size_t at = 0, length; at < count; at++) {
            ferrite_tuple *key = ferrite_tuple_unpack(seats[at].key);
            const ferrite_element *elements = ferrite_tuple_elements(key, &length);
            must(length == 3);
            ferrite_bytes customer = elements[2].bytes, state = seats[at].value;
            printf("%s%.*s=%.*s", separator, (int)customer.len, (const char *)customer.data, (int)state.len, (const char *)state.data);
            separator = " ";
            ferrite_tuple_free(key);
        }
    }
    ferrite_scan_free(scan);
    puts("");
}

static void serve(const ferrite_txns *db, char *line) {
    const char *words[] = {"", "", "", "", ""};
    int count = 0;
    for (char *word = strtok(line, " \n"); word != NULL && count < 5; word = strtok(NULL, " \n")) {
        words[count++] = word;
    }
    const char *verb = words[0], *show = words[1];
    struct request request = {.show = pack("show", show, NULL), .seats = pack("seat", show, NULL), .seat = pack("seat", show, words[2])};
    if (count == 3 && strcmp(verb, "create") == 0) {
        puts(put_if(db, FERRITE_CHECK_KIND_ABSENT, request.show, words[2]) ? "created" : "exists");
    } else if (count == 4 && strcmp(verb, "hold") == 0 && atoi(words[3]) > 0) {
        request.ttl_ms = 1000 * (uint64_t)atoi(words[3]);
        must(keep_result(ferrite_txns_run(db, NULL, hold, &request)));
        puts(request.response);
    } else if (count == 3 && strcmp(verb, "confirm") == 0) {
        puts(put_if(db, FERRITE_CHECK_KIND_EXISTS, request.seat, "booked") ? "booked" : "no hold");
    } else if (count == 2 && strcmp(verb, "list") == 0) {
        list(db, ferrite_tuple_range(request.seats));
    } else {
        puts("bad request");
    }
    ferrite_tuple_free(request.show);
    ferrite_tuple_free(request.seats);
    ferrite_tuple_free(request.seat);
}

int main(int count, char *arguments[]) {
    must(CALL(ferrite_open, count > 1 ? arguments[1] : "127.0.0.1:2379", NULL));
    ferrite_txns *db = ferrite_result_take_txns(result);
    char *line = NULL;
    for (size_t capacity = 0; getline(&line, &capacity, stdin) > 0; fflush(stdout)) {
        serve(db, line);
    }
    free(line);
    ferrite_result_free(result);
    ferrite_txns_free(db);
}
