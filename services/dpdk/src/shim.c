/* The calls into DPDK. Many of them are inline functions, and its structures change between releases, so both stay in C.
 * `port.rs` declares these functions. Those that return `int` return 0 or a negative errno.
 *
 * One thread at a time receives and sends. All other calls can block, and belong to the thread that has initialized DPDK. */

#define _GNU_SOURCE
#include <errno.h>
#include <sched.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <rte_eal.h>
#include <rte_errno.h>
#include <rte_ethdev.h>
#include <rte_mbuf.h>
#include <rte_mbuf_pool_ops.h>
#include <rte_timer.h>

/* Must equal BURST in port.rs. */
#define BURST 64
#define DESCRIPTORS 2048
#define PAGE 4096

struct frame {
    const uint8_t *data;
    size_t len;
};

struct status {
    uint64_t buffers;
    uint64_t buffers_free;
    uint64_t dropped;
    bool is_link_up;
};

struct port {
    uint16_t id;
    struct rte_mempool *pool;
    /* The buffers of the last received burst. */
    struct rte_mbuf *received[BURST];
    uint16_t received_count;
};

/* Set by a driver, on any thread. A process has one port. */
static atomic_bool needs_reset;

/* Initializes DPDK with one logical core, and leaves the calling thread's CPU affinity as it was.
 * `argv` has `argc` arguments and a spare slot. DPDK may reorder it and keep pointers into it. */
int ferrite_dpdk_init(int argc, char **argv) {
    static char lcores[32];
    cpu_set_t allowed;
    int cpu = sched_getcpu();
    if (cpu < 0 || sched_getaffinity(0, sizeof allowed, &allowed) != 0) {
        return -errno;
    }
    snprintf(lcores, sizeof lcores, "--lcores=0@%d", cpu);
    argv[argc] = lcores;
    if (rte_eal_init(argc + 1, argv) < 0) {
        return rte_errno > 0 ? -rte_errno : -EINVAL;
    }
    /* A driver may have done this already. */
    int error = rte_timer_subsystem_init();
    if (error < 0 && error != -EALREADY) {
        return error;
    }
    return sched_setaffinity(0, sizeof allowed, &allowed) == 0 ? 0 : -errno;
}

uint16_t ferrite_dpdk_port_count(void) {
    return rte_eth_dev_count_avail();
}

/* Creates a pool in which each buffer fills exactly one page. In ordinary memory, DPDK's default layout leaves a gap at the end of
 * each page. The AF_XDP driver assumes that there are none, and would register only part of the pool with the kernel. */
static struct rte_mempool *create_paged_pool(uint32_t buffers) {
    size_t len = (size_t)buffers * PAGE;
    uint32_t element = PAGE - rte_mempool_calc_obj_size(0, RTE_MEMPOOL_F_NO_SPREAD, NULL);
    const struct rte_memzone *zone = rte_memzone_reserve_aligned("packets", len, SOCKET_ID_ANY, 0, PAGE);
    struct rte_mempool *pool = rte_mempool_create_empty("packets", buffers, element, 0, sizeof(struct rte_pktmbuf_pool_private),
                                                        SOCKET_ID_ANY, RTE_MEMPOOL_F_NO_SPREAD);
    if (zone != NULL && pool != NULL && rte_mempool_set_ops_byname(pool, rte_mbuf_best_mempool_ops(), NULL) == 0) {
        rte_pktmbuf_pool_init(pool, NULL);
        if (rte_mempool_populate_virt(pool, zone->addr, len, PAGE, NULL, NULL) == (int)buffers) {
            rte_mempool_obj_iter(pool, rte_pktmbuf_init, NULL);
            return pool;
        }
    }
    rte_mempool_free(pool);
    return NULL;
}

static int on_reset(uint16_t id, enum rte_eth_event_type event, void *argument, void *result) {
    (void)id;
    (void)event;
    (void)argument;
    (void)result;
    atomic_store(&needs_reset, true);
    return 0;
}

static int start(struct port *port, uint32_t buffers, uint8_t mac[6]) {
    struct rte_eth_conf conf = {0};
    struct rte_ether_addr address;
    uint16_t rx = DESCRIPTORS, tx = DESCRIPTORS;
    int socket = rte_eth_dev_socket_id(port->id), error;

    /* The pools have no cache, because caches belong to DPDK's own threads. */
    port->pool = rte_eal_has_hugepages() ? rte_pktmbuf_pool_create("packets", buffers, 0, 0, RTE_MBUF_DEFAULT_BUF_SIZE, socket)
                                         : create_paged_pool(buffers);
    if (port->pool == NULL) {
        return rte_errno > 0 ? -rte_errno : -ENOMEM;
    }
    if ((error = rte_eth_dev_callback_register(port->id, RTE_ETH_EVENT_INTR_RESET, on_reset, NULL)) < 0 ||
        (error = rte_eth_dev_callback_register(port->id, RTE_ETH_EVENT_RECOVERY_FAILED, on_reset, NULL)) < 0 ||
        (error = rte_eth_dev_configure(port->id, 1, 1, &conf)) < 0 ||
        (error = rte_eth_dev_adjust_nb_rx_tx_desc(port->id, &rx, &tx)) < 0 ||
        (error = rte_eth_rx_queue_setup(port->id, 0, rx, socket, NULL, port->pool)) < 0 ||
        (error = rte_eth_tx_queue_setup(port->id, 0, tx, socket, NULL)) < 0 ||
        (error = rte_eth_macaddr_get(port->id, &address)) < 0 ||
        (error = rte_eth_dev_start(port->id)) < 0) {
        return error;
    }
    memcpy(mac, address.addr_bytes, RTE_ETHER_ADDR_LEN);
    return 0;
}

static void free_received(struct port *port) {
    rte_pktmbuf_free_bulk(port->received, port->received_count);
    port->received_count = 0;
}

void ferrite_dpdk_close(struct port *port) {
    free_received(port);
    rte_eth_dev_stop(port->id);
    /* The device may still use the pool if it could not be closed. */
    if (rte_eth_dev_close(port->id) == 0) {
        rte_mempool_free(port->pool);
    }
    free(port);
}

/* Starts the first port with one queue in each direction. */
int ferrite_dpdk_open(uint32_t buffers, struct port **opened, uint8_t mac[6]) {
    struct port *port = calloc(1, sizeof *port);
    int error;
    if (port == NULL) {
        return -ENOMEM;
    }
    port->id = rte_eth_find_next_owned_by(0, RTE_ETH_DEV_NO_OWNER);
    if ((error = start(port, buffers, mac)) < 0) {
        /* The device is not closed. If another process uses the interface, the AF_XDP driver would detach that one's program. */
        free(port);
        return error;
    }
    *opened = port;
    return 0;
}

/* Receives up to BURST frames, and returns their number. They stay valid until the next call with this port. */
size_t ferrite_dpdk_receive(struct port *port, struct frame frames[BURST]) {
    free_received(port);
    port->received_count = rte_eth_rx_burst(port->id, 0, port->received, BURST);
    for (uint16_t i = 0; i < port->received_count; i++) {
        frames[i].data = rte_pktmbuf_mtod(port->received[i], const uint8_t *);
        frames[i].len = rte_pktmbuf_data_len(port->received[i]);
    }
    return port->received_count;
}

/* Copies and sends a prefix of `count` frames, and returns its length. `count` is at most BURST, and each frame has at most
 * RTE_MBUF_DEFAULT_DATAROOM bytes. */
size_t ferrite_dpdk_send(struct port *port, const struct frame *frames, size_t count) {
    struct rte_mbuf *buffers[BURST];
    uint16_t sent;
    if (rte_pktmbuf_alloc_bulk(port->pool, buffers, count) != 0) {
        return 0;
    }
    for (size_t i = 0; i < count; i++) {
        memcpy(rte_pktmbuf_append(buffers[i], frames[i].len), frames[i].data, frames[i].len);
    }
    sent = rte_eth_tx_burst(port->id, 0, buffers, count);
    rte_pktmbuf_free_bulk(buffers + sent, count - sent);
    return sent;
}

/* Runs the driver's timers, such as ENA's watchdog, and updates `status`. Returns false if the device was reset or removed.
 * A virtual function asks its host for the counters and the link, which can take seconds. A failed read changes nothing. */
bool ferrite_dpdk_inspect(const struct port *port, struct status *status) {
    struct rte_eth_stats stats = {0};
    struct rte_eth_link link = {0};
    rte_timer_manage();
    if (atomic_load(&needs_reset) || rte_eth_dev_is_removed(port->id)) {
        return false;
    }
    if (rte_eth_stats_get(port->id, &stats) == 0) {
        status->dropped = stats.imissed + stats.ierrors + stats.oerrors;
    }
    int error = rte_eth_link_get_nowait(port->id, &link);
    if (error == 0 || error == -ENOTSUP) {
        status->is_link_up = error != 0 || link.link_status == RTE_ETH_LINK_UP;
    }
    status->buffers = port->pool->size;
    status->buffers_free = rte_mempool_avail_count(port->pool);
    return true;
}
