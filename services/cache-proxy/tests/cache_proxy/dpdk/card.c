/* Makes a virtual device behave like a real card. A test loads it with LD_PRELOAD, and controls it with files in $CARD_DIR:
 *
 *   down    The link is down. Each query creates `queried`.
 *   stall   Reading the counters blocks, and creates `stalled`.
 *   reset   The watchdog, which is a DPDK timer as in ENA's driver, requests a reset.
 */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include <rte_config.h>
#include <rte_cycles.h>
#include <rte_ethdev.h>
#include <rte_lcore.h>
#include <rte_timer.h>

#define REAL(function) ((__typeof__(&function))dlsym(RTLD_NEXT, #function))

static rte_eth_dev_cb_fn on_reset;
static struct rte_timer watchdog;

static bool open_file(const char *name, int flags) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", getenv("CARD_DIR"), name);
    int file = open(path, O_RDONLY | flags, 0600);
    return file >= 0 && close(file) == 0;
}

static void run_watchdog(struct rte_timer *timer, void *argument) {
    (void)timer;
    if (on_reset != NULL && open_file("reset", 0)) {
        on_reset(0, RTE_ETH_EVENT_INTR_RESET, argument, NULL);
    }
}

int rte_eth_dev_callback_register(uint16_t id, enum rte_eth_event_type event, rte_eth_dev_cb_fn callback, void *argument) {
    if (event == RTE_ETH_EVENT_INTR_RESET) {
        on_reset = callback;
    }
    return REAL(rte_eth_dev_callback_register)(id, event, callback, argument);
}

int rte_eth_dev_start(uint16_t id) {
    rte_timer_init(&watchdog);
    rte_timer_reset(&watchdog, rte_get_timer_hz() / 10, PERIODICAL, rte_lcore_id(), run_watchdog, NULL);
    return REAL(rte_eth_dev_start)(id);
}

int rte_eth_link_get_nowait(uint16_t id, struct rte_eth_link *link) {
    int error = REAL(rte_eth_link_get_nowait)(id, link);
    if (open_file("down", 0)) {
        link->link_status = RTE_ETH_LINK_DOWN;
        open_file("queried", O_CREAT);
    }
    return error;
}

int rte_eth_stats_get(uint16_t id, struct rte_eth_stats *stats) {
    while (open_file("stall", 0)) {
        open_file("stalled", O_CREAT);
        usleep(10000);
    }
    return REAL(rte_eth_stats_get)(id, stats);
}

/* Intel's virtual functions free buffers twice here. */
int rte_eth_tx_done_cleanup(uint16_t id, uint16_t queue, uint32_t count) {
    (void)id;
    (void)queue;
    (void)count;
    abort();
}
