/* The least that a proxy has to do between redis-benchmark and some redis-servers: the bench's measure of what is left to win.
 *
 *   cc -DVALUE=BYTES: the length of a value with the protocol's frame
 *   floor PORT SERVERPORT...
 *
 * It moves requests and replies of the benchmark's known lengths by io_uring, all of a turn in one call of the system, and does nothing else: no
 * parser, no order of replies, no time-outs, no figures. Under load it gathers before it goes on, as the proxy does.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <liburing.h>
#include <netinet/tcp.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

enum { ROOM = 16 << 10, ROOMS = 1024, FLIGHT = 1 << 18, CONNS = 4096, KEY_AT = 18, KEY = 16 };
enum { GET = 36, SET = GET + VALUE, SHORT = 5 }; /* requests and replies with keys of 16 bytes */
enum { LOAD = 4, GATHERED = 24 }; /* messages in a turn from which on the proxy gathers, and the most that it waits for */
enum { SEND = 1 }; /* marks a completion, beside the address of the connection; that of the listener has none */

struct bytes {
    char *at;
    size_t len, room;
};

struct conn {
    int fd, is_server, awaited, is_dirty, is_sending, is_held, is_closed;
    struct bytes part, out, sending; /* what came of a message that is not whole; what is to be sent, and what is on its way */
    struct conn **waiting;           /* of a server: who gets its next replies */
    unsigned first, last;
};

static struct io_uring ring;
static struct io_uring_buf_ring *rooms;
static char *memory;
static int servers_count, dirty_count;
static struct conn *servers[64], *dirty[CONNS];

static void fail(const char *what) { perror(what); exit(1); }

static void push(struct bytes *to, const char *bytes, size_t len) {
    if (to->len + len > to->room && !(to->at = realloc(to->at, to->room = 2 * (to->len + len)))) fail("realloc");
    memcpy(to->at + to->len, bytes, len);
    to->len += len;
}

static struct io_uring_sqe *operation(void) {
    struct io_uring_sqe *entry = io_uring_get_sqe(&ring);
    if (!entry && io_uring_submit(&ring) >= 0) entry = io_uring_get_sqe(&ring);
    if (!entry) fail("io_uring_submit");
    return entry;
}

static void receive(struct conn *from) {
    struct io_uring_sqe *entry = operation();
    io_uring_prep_recv(entry, from->fd, NULL, ROOM, 0);
    io_uring_sqe_set_data64(entry, (unsigned long)from);
    entry->ioprio = IORING_RECVSEND_POLL_FIRST;
    entry->flags |= IOSQE_BUFFER_SELECT;
}

/* Length of the reply or request at the front; 0 if the benchmark sends no such thing: it asks for CONFIG first, and does without. */
static size_t length(int is_reply, const char *at) {
    if (is_reply) return at[0] == '$' && at[1] != '-' ? VALUE : SHORT;
    return at[8] == 'G' ? GET : at[8] == 'S' ? SET : 0;
}

static void hang_up(struct conn *conn) {
    if (conn->is_server) fail("a server hung up");
    if (!conn->is_closed) close(conn->fd);
    conn->is_closed = 1;
}

static void append(struct conn *to, const char *at, size_t len) {
    push(&to->out, at, len);
    if (!to->is_dirty) dirty[dirty_count++] = to;
    to->is_dirty = 1;
}

static void forward(struct conn *from, const char *at, size_t len) {
    if (from->is_server) {
        struct conn *to = from->waiting[from->first++ % FLIGHT];
        to->awaited--;
        if (!to->is_closed) append(to, at, len);
        return;
    }
    unsigned hash = 2166136261u;
    for (int i = 0; i < KEY; i++) hash = (hash ^ (unsigned char)at[KEY_AT + i]) * 16777619u;
    struct conn *to = servers[(hash >> 16) % servers_count];
    to->waiting[to->last++ % FLIGHT] = from;
    from->awaited++;
    append(to, at, len);
}

static void take(struct conn *from, const char *at, size_t len) {
    if (from->part.len) {
        push(&from->part, at, len);
        at = from->part.at, len = from->part.len;
    }
    for (size_t next; len >= (from->is_server ? SHORT : 9); at += next, len -= next) {
        if (!(next = length(from->is_server, at))) return hang_up(from);
        if (len < next) break;
        forward(from, at, next);
    }
    if (from->part.len) memmove(from->part.at, at, from->part.len = len);
    else push(&from->part, at, len);
}

static void watch(int fd, int is_server) {
    int yes = 1;
    struct conn *conn = calloc(1, sizeof *conn);
    if (!conn) fail("calloc");
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes);
    conn->fd = fd;
    conn->is_server = is_server;
    if (is_server && !(conn->waiting = calloc(FLIGHT, sizeof *conn->waiting))) fail("calloc");
    if (is_server) servers[servers_count++] = conn;
    receive(conn);
}

/* Hands over what is to be sent. Under load a client's replies wait once for more of them. Returns how many sends began. */
static int flush(int is_loaded) {
    int all = dirty_count, sends = 0;
    dirty_count = 0;
    for (int i = 0; i < all; i++) {
        struct conn *to = dirty[i];
        int is_early = is_loaded && to->awaited > 0 && !to->is_held;
        if (to->is_sending || (!to->is_closed && is_early)) {
            to->is_held = is_early;
            dirty[dirty_count++] = to;
            continue;
        }
        to->is_held = to->is_dirty = 0;
        if (to->is_closed) continue;
        struct bytes sent = to->sending;
        to->sending = to->out;
        to->out = sent;
        to->out.len = 0;
        to->is_sending = 1;
        struct io_uring_sqe *entry = operation();
        io_uring_prep_send(entry, to->fd, to->sending.at, to->sending.len, MSG_WAITALL);
        io_uring_sqe_set_data64(entry, (unsigned long)to | SEND);
        sends++;
    }
    return sends;
}

static void give_room(int number, int place) {
    io_uring_buf_ring_add(rooms, memory + (size_t)number * ROOM, ROOM, number, io_uring_buf_ring_mask(ROOMS), place);
}

/* Returns how many rooms of the ring are free again. */
static int complete(struct io_uring_cqe *ended, int given) {
    struct conn *conn = (struct conn *)(ended->user_data & ~1ul);
    if (!conn) {
        if (ended->res >= 0) watch(ended->res, 0);
        return 0;
    }
    if (ended->user_data & SEND) {
        conn->is_sending = 0;
        if (ended->res < 0) hang_up(conn);
        return 0;
    }
    if (ended->res <= 0 && ended->res != -ENOBUFS) return hang_up(conn), 0;
    if (ended->res > 0) {
        int number = ended->flags >> IORING_CQE_BUFFER_SHIFT;
        take(conn, memory + (size_t)number * ROOM, ended->res);
        give_room(number, given);
    }
    if (!conn->is_closed) receive(conn);
    return ended->res > 0;
}

int main(int count, char **words) {
    if (count < 3) return fprintf(stderr, "usage: floor PORT SERVERPORT...\n"), 2;
    signal(SIGPIPE, SIG_IGN);
    struct io_uring_params params = {.flags = IORING_SETUP_SINGLE_ISSUER | IORING_SETUP_DEFER_TASKRUN | IORING_SETUP_CQSIZE, .cq_entries = 4 * CONNS};
    if (io_uring_queue_init_params(CONNS, &ring, &params)) fail("io_uring_queue_init_params");
    struct io_uring_buf_reg list = {.ring_entries = ROOMS};
    memory = aligned_alloc(4096, (size_t)ROOMS * ROOM);
    rooms = aligned_alloc(4096, ROOMS * sizeof(struct io_uring_buf));
    if (!memory || !rooms) fail("aligned_alloc");
    list.ring_addr = (unsigned long)rooms;
    if (io_uring_register_buf_ring(&ring, &list, 0)) fail("io_uring_register_buf_ring");
    io_uring_buf_ring_init(rooms);
    for (int i = 0; i < ROOMS; i++) give_room(i, i);
    io_uring_buf_ring_advance(rooms, ROOMS);
    struct sockaddr_in place = {.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK)}};
    for (int i = 2; i < count && servers_count < 64; i++) {
        int fd = socket(AF_INET, SOCK_STREAM, 0);
        place.sin_port = htons(atoi(words[i]));
        if (connect(fd, (struct sockaddr *)&place, sizeof place)) fail("connect");
        watch(fd, 1);
    }
    int yes = 1, listener = socket(AF_INET, SOCK_STREAM, 0);
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof yes);
    place.sin_port = htons(atoi(words[1]));
    if (bind(listener, (struct sockaddr *)&place, sizeof place) || listen(listener, 1024)) fail("listen");
    struct io_uring_sqe *accepts = operation();
    io_uring_prep_multishot_accept(accepts, listener, NULL, NULL, 0);
    io_uring_sqe_set_data64(accepts, 0);
    for (int given = 0;;) {
        struct __kernel_timespec gathering = {.tv_nsec = 200000};
        struct io_uring_cqe *ended;
        int is_loaded = given >= LOAD, sends = flush(is_loaded);
        if (is_loaded) io_uring_submit_and_wait_timeout(&ring, &ended, sends + GATHERED, &gathering, NULL);
        else io_uring_submit_and_wait(&ring, 1);
        unsigned head, seen = 0;
        given = 0;
        io_uring_for_each_cqe(&ring, head, ended) {
            given += complete(ended, given);
            seen++;
        }
        io_uring_buf_ring_advance(rooms, given);
        io_uring_cq_advance(&ring, seen);
    }
}
