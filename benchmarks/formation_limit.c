/* Physical limit for forming the ring: N ranks find each other through a TCPStore, as in emucoll's
 * formation `tcpstore`, in as many worker processes and with one process for the store.
 *
 * Each rank makes the same two connections, and sends the same bytes in the same five writes:
 *
 *   to the store:    VALIDATE and PING     <- the echo
 *                    SET own address
 *                    WAIT for rank + 1     <- one byte
 *                    GET its address       <- the address
 *   to rank + 1:     NCCL's hello
 *
 * It then accepts rank - 1, checks its hello, and closes the connection to the store. Ranks learn
 * about each other only through their sockets, even within one process. They keep no timers, record
 * no times and try nothing twice: any error ends the program.
 *
 * This is the yardstick for emucoll's formations: do not change it together with emucoll.
 * What makes it fast:
 *
 * - A socket is used before anybody waits for it. On loopback a connection is established when
 *   connect() returns, and rank - 1 has usually connected already. So only the connections to the
 *   store are in an epoll instance, edge-triggered, and each reply costs one read.
 * - The store does not interrupt a worker when a request wakes it, so it finds many at once.
 *
 * A simpler congestion control and a narrower window gain nothing.
 *
 * usage: formation_limit N WORKERS [WINDOW]
 * WINDOW is how many ranks of a worker may form at once; all of them unless given.
 * Prints one line of name=value. seconds and cpu_s (user and system, of all processes) cover the
 * formation alone, without starting the processes, checking the ring and closing it. */
#define _GNU_SOURCE
#include "loopback.h"

#include <sched.h>
#include <signal.h>
#include <stdbool.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/wait.h>

enum {
    MAX_WORKERS = 250, /* each has its own address in a /24 */
    MIN_WINDOW = 3,
    STARTS_PER_POLL = 64,
    EVENTS_PER_POLL = 1024,
    RING_BACKLOG = 16384,
    STORE_NICENESS = -10,
    DESCRIPTORS_SPARE = 16,
    ADDRESS_BYTES = 28, /* NCCL's union of sockaddr_in and sockaddr_in6 */
    KEY_BYTES = 64,
    MESSAGE_BYTES = 256,
};

/* PyTorch's TCPStore protocol. Numbers are little-endian, and a string follows its u64 length. */
enum { VALIDATE = 0, SET = 1, GET = 3, WAIT = 6, PING = 13, STOP_WAITING = 0 };
static const uint32_t VALIDATE_MAGIC = 0x3C85F7CE;
static const char KEY_PREFIX[] = "/bootstrapAddr-0123abcd-";

static const struct __attribute__((packed)) hello {
    uint64_t magic;
    int32_t socket_type;
} HELLO = {0x0280028002800280, 1};

/* What one process did. */
struct report {
    double cpu_s, ended_at;
    long connections, requests, writes, bytes;
};

static struct {
    long n, workers, window;
    uint32_t prefix;
    struct sockaddr_in store;
} job;
static struct report *report; /* this process's, in memory that the parent shares */
static int epoll;

static void fail(const char *why) {
    fprintf(stderr, "%s\n", why);
    exit(1);
}

static void *zeros(long count, size_t size) {
    void *memory = calloc(count, size);
    if (!memory) die("calloc");
    return memory;
}

static void set_option(int s, int level, int name, int value) {
    if (setsockopt(s, level, name, &value, sizeof value)) die("setsockopt");
}

/* A non-blocking socket that sends small messages at once. Accepted sockets inherit its options. */
static int new_socket(void) {
    int s = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
    if (s < 0) die("socket");
    set_option(s, IPPROTO_TCP, TCP_NODELAY, 1);
    return s;
}

/* A listener on `*address`, which gets the port. */
static int new_listener(struct sockaddr_in *address, int backlog) {
    socklen_t size = sizeof *address;
    int s = new_socket();
    if (bind(s, (struct sockaddr *)address, size) || listen(s, backlog)) die("listen");
    if (getsockname(s, (struct sockaddr *)address, &size)) die("getsockname");
    return s;
}

/* Address 0 is the store's, and the workers' follow. */
static struct sockaddr_in address_of_process(long process) {
    return address_of(job.prefix + (uint32_t)process, 0);
}

static void watch(int s, uint32_t events, long owner) {
    struct epoll_event event = {.events = events | EPOLLET, .data.u64 = (uint64_t)owner};
    if (epoll_ctl(epoll, EPOLL_CTL_ADD, s, &event) && errno != EEXIST) die("epoll_ctl");
}

/* -- messages */

struct message {
    size_t size;
    unsigned char bytes[MESSAGE_BYTES];
};

static void put(struct message *m, const void *bytes, size_t size) {
    memcpy(m->bytes + m->size, bytes, size);
    m->size += size;
}

static void put_number(struct message *m, uint64_t number, size_t size) { put(m, &number, size); }

static void put_string(struct message *m, const void *bytes, size_t size) {
    put_number(m, size, 8);
    put(m, bytes, size);
}

/* False if the connection is not established yet. An empty socket takes a message whole. */
static bool try_send(int s, const void *bytes, size_t size) {
    ssize_t sent = send(s, bytes, size, MSG_NOSIGNAL);
    if (sent < 0 && errno == EAGAIN) return false;
    if (sent != (ssize_t)size) die("send");
    report->writes++;
    report->bytes += sent;
    return true;
}

static void send_message(int s, const struct message *m) {
    if (!try_send(s, m->bytes, m->size)) die("send");
}

/* False if nothing has arrived. On loopback, what was written at once arrives at once. */
static bool try_receive(int s, void *bytes, size_t size) {
    ssize_t count = recv(s, bytes, size, 0);
    if (count < 0 && errno == EAGAIN) return false;
    if (count < 0) die("recv");
    if (count != (ssize_t)size) fail("a message was cut short");
    return true;
}

/* -- the store */

struct entry {
    size_t key_size; /* 0 if the entry is free */
    unsigned char key[KEY_BYTES], value[ADDRESS_BYTES];
    bool is_set;
    int waiter; /* the connection that waits for it, or 0 */
};

static struct entry *entries;
static uint32_t *buckets; /* open addressing; an index into `entries`, or 0 */
static uint32_t entry_count, bucket_mask;

static uint64_t take_number(const unsigned char **at, size_t size) {
    uint64_t number = 0;
    memcpy(&number, *at, size);
    *at += size;
    return number;
}

/* The entry of the key that begins at `*at`, which is made if the key is new. */
static struct entry *take_key(const unsigned char **at) {
    size_t size = take_number(at, 8);
    const unsigned char *key = *at;
    if (size > KEY_BYTES) fail("a key is too long");
    *at += size;
    uint32_t hash = 0x811C9DC5; /* FNV-1a */
    for (size_t i = 0; i < size; i++) hash = (hash ^ key[i]) * 0x01000193;
    for (; buckets[hash & bucket_mask]; hash++) {
        struct entry *entry = &entries[buckets[hash & bucket_mask]];
        if (entry->key_size == size && !memcmp(entry->key, key, size)) return entry;
    }
    if (entry_count == job.n) fail("there are more keys than ranks");
    struct entry *entry = &entries[buckets[hash & bucket_mask] = ++entry_count];
    entry->key_size = size;
    memcpy(entry->key, key, size);
    return entry;
}

/* Handle the request at `*at`, and add its answer to `reply`. */
static void handle_request(int client, const unsigned char **at, struct message *reply) {
    static const unsigned char stop_waiting = STOP_WAITING;
    struct entry *entry;
    report->requests++;
    switch (take_number(at, 1)) {
    case VALIDATE:
        if (take_number(at, 4) != VALIDATE_MAGIC) fail("VALIDATE has the wrong magic");
        break;
    case PING:
        put_number(reply, take_number(at, 4), 4);
        break;
    case SET:
        entry = take_key(at);
        if (take_number(at, 8) != ADDRESS_BYTES) fail("a value is no address");
        memcpy(entry->value, *at, ADDRESS_BYTES);
        *at += ADDRESS_BYTES;
        entry->is_set = true;
        if (entry->waiter && !try_send(entry->waiter, &stop_waiting, 1)) die("send");
        break;
    case WAIT:
        if (take_number(at, 8) != 1) fail("WAIT is for several keys");
        entry = take_key(at);
        if (entry->is_set) put(reply, &stop_waiting, 1);
        else entry->waiter = client;
        break;
    case GET:
        put_string(reply, take_key(at)->value, ADDRESS_BYTES);
        break;
    default:
        fail("unknown request");
    }
}

/* Read once, and answer with at most one write. False if the client has left. */
static bool serve_client(int client) {
    unsigned char requests[2 * MESSAGE_BYTES]; /* with room for a parser that runs too far */
    ssize_t count = recv(client, requests, MESSAGE_BYTES, 0);
    if (count < 0 && errno != EAGAIN) die("recv (store)");
    if (count < 0) return true;
    if (count == 0) return false;
    struct message reply;
    reply.size = 0;
    const unsigned char *at = requests;
    while (at < requests + count) handle_request(client, &at, &reply);
    if (at != requests + count) fail("a request was cut short");
    if (reply.size) send_message(client, &reply);
    return true;
}

static void accept_clients(int listener) {
    int client;
    while ((client = accept4(listener, NULL, NULL, SOCK_NONBLOCK)) >= 0) {
        report->connections++;
        watch(client, EPOLLIN, client);
    }
    if (errno != EAGAIN) die("accept (store)");
}

static void prepare_store(int listener) {
    for (bucket_mask = 1; bucket_mask < 2 * job.n;) bucket_mask = 2 * bucket_mask + 1;
    buckets = zeros(bucket_mask + 1L, sizeof *buckets);
    entries = zeros(job.n + 1, sizeof *entries);
    watch(listener, EPOLLIN, listener);
    /* As emucoll's store. Without the privilege, the niceness stays as it is. */
    sched_setscheduler(0, SCHED_BATCH, &(struct sched_param){0});
    setpriority(PRIO_PROCESS, 0, STORE_NICENESS);
}

/* Serve until every rank has come and gone. */
static void run_store(int listener) {
    struct epoll_event events[EVENTS_PER_POLL];
    for (long gone = 0; gone < job.n;) {
        int count = epoll_wait(epoll, events, EVENTS_PER_POLL, -1);
        for (int i = 0; i < count; i++) {
            int s = (int)events[i].data.u64;
            if (s == listener) {
                accept_clients(listener);
            } else if (!serve_client(s)) {
                close(s);
                gone++;
            }
        }
    }
}

/* -- the ranks */

/* What a rank does next. */
enum step { GREET, READ_ECHO, READ_WAKE, READ_ADDRESS, SEND_HELLO, ACCEPT, READ_HELLO, FORMED };

struct rank {
    enum step step;
    int store, listener, next, prev;
};

static struct rank *ranks; /* those of this worker */
static long first_rank, rank_count;
static struct sockaddr_in own_address;

static int connect_to(const struct sockaddr_in *target) {
    int s = new_socket();
    set_option(s, IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1);
    if (bind(s, (struct sockaddr *)&own_address, sizeof own_address)) die("bind (source)");
    if (connect(s, (const struct sockaddr *)target, sizeof *target) && errno != EINPROGRESS)
        die("connect");
    report->connections++;
    return s;
}

/* Begin a request for the key of rank `number`. */
static void begin_request(struct message *m, int op, long number) {
    char key[KEY_BYTES];
    m->size = 0;
    put_number(m, op, 1);
    if (op == WAIT) put_number(m, 1, 8); /* the number of keys */
    put_string(m, key, snprintf(key, sizeof key, "%s%ld", KEY_PREFIX, number % job.n));
}

static void publish_address(struct rank *self, long number) {
    union {
        struct sockaddr_in address;
        unsigned char bytes[ADDRESS_BYTES];
    } value = {.bytes = {0}};
    struct message m;
    value.address = own_address;
    self->listener = new_listener(&value.address, RING_BACKLOG);
    begin_request(&m, SET, number);
    put_string(&m, value.bytes, ADDRESS_BYTES);
    send_message(self->store, &m);
}

/* Take a rank as far as it gets without waiting. True if that has formed it. */
static bool advance(long slot) {
    struct rank *self = &ranks[slot];
    long number = first_rank + slot;
    struct message m;
    struct sockaddr_in successor;
    uint32_t echo;
    switch (self->step) {
    case GREET:
        m.size = 0;
        put_number(&m, VALIDATE, 1);
        put_number(&m, VALIDATE_MAGIC, 4);
        put_number(&m, PING, 1);
        put_number(&m, number, 4);
        if (try_send(self->store, m.bytes, m.size)) self->step = READ_ECHO;
        return false;
    case READ_ECHO:
        if (!try_receive(self->store, &echo, sizeof echo)) return false;
        if (echo != number) fail("PING has the wrong echo");
        publish_address(self, number);
        begin_request(&m, WAIT, number + 1);
        send_message(self->store, &m);
        self->step = READ_WAKE;
        return false;
    case READ_WAKE:
        if (!try_receive(self->store, m.bytes, 1)) return false;
        if (m.bytes[0] != STOP_WAITING) fail("WAIT has the wrong reply");
        begin_request(&m, GET, number + 1);
        send_message(self->store, &m);
        self->step = READ_ADDRESS;
        return false;
    case READ_ADDRESS:
        if (!try_receive(self->store, m.bytes, 8 + ADDRESS_BYTES)) return false;
        memcpy(&successor, m.bytes + 8, sizeof successor);
        self->next = connect_to(&successor);
        self->step = SEND_HELLO;
        /* fall through */
    case SEND_HELLO:
        if (!try_send(self->next, &HELLO, sizeof HELLO)) {
            watch(self->next, EPOLLOUT, slot);
            return false;
        }
        self->step = ACCEPT;
        /* fall through */
    case ACCEPT:
        if ((self->prev = accept4(self->listener, NULL, NULL, SOCK_NONBLOCK)) < 0) {
            if (errno != EAGAIN) die("accept");
            watch(self->listener, EPOLLIN, slot);
            return false;
        }
        self->step = READ_HELLO;
        /* fall through */
    case READ_HELLO:
        if (!try_receive(self->prev, m.bytes, sizeof HELLO)) {
            watch(self->prev, EPOLLIN, slot);
            return false;
        }
        if (memcmp(m.bytes, &HELLO, sizeof HELLO)) fail("a hello is wrong");
        close(self->store);
        self->step = FORMED;
        return true;
    case FORMED:
        break;
    }
    return false;
}

static void start_rank(long slot) {
    struct rank *self = &ranks[slot];
    self->store = connect_to(&job.store);
    advance(slot);
    /* The greeting has to wait only if the store's accept queue was full. */
    watch(self->store, self->step == GREET ? EPOLLIN | EPOLLOUT : EPOLLIN, slot);
}

/* Workers have contiguous ranks, and the first N mod WORKERS have one more than the others. */
static void prepare_worker(long worker) {
    long share = job.n / job.workers, rest = job.n % job.workers;
    first_rank = worker * share + (worker < rest ? worker : rest);
    rank_count = share + (worker < rest);
    ranks = zeros(rank_count, sizeof *ranks);
    own_address = address_of_process(1 + worker);
}

/* Start the ranks in ascending order, each as soon as the window has room for it. */
static void run_worker(void) {
    struct epoll_event events[EVENTS_PER_POLL];
    for (long started = 0, formed = 0; formed < rank_count;) {
        long may_start = formed + job.window < rank_count ? formed + job.window : rank_count;
        for (int i = 0; i < STARTS_PER_POLL && started < may_start; i++) start_rank(started++);
        int count = epoll_wait(epoll, events, EVENTS_PER_POLL, started < may_start ? 0 : -1);
        for (int i = 0; i < count; i++) formed += advance((long)events[i].data.u64);
    }
}

/* Each rank sends its number on, and must receive that of the rank before it. */
static void check_ring(void) {
    for (long slot = 0; slot < rank_count; slot++) {
        long number = first_rank + slot;
        if (send(ranks[slot].next, &number, sizeof number, 0) != sizeof number) die("send");
    }
    for (long slot = 0; slot < rank_count; slot++) {
        long number;
        while (!try_receive(ranks[slot].prev, &number, sizeof number)) usleep(1000);
        if ((number + 1) % job.n != first_rank + slot) fail("the ring is out of order");
    }
}

/* Close the ring with resets when the process ends, so that nothing stays in TIME_WAIT. */
static void reset_ring_at_exit(void) {
    for (long slot = 0; slot < rank_count; slot++) {
        prepare(ranks[slot].next);
        prepare(ranks[slot].prev);
    }
}

/* -- the processes */

/* All processes meet three times: to start, when all have formed, and when all have checked. */
enum { START, ALL_FORMED, ALL_CHECKED, MEETINGS };
static int meetings[MEETINGS][2];

/* A pipe ends when every process has closed its writing end. */
static void meet(int meeting) {
    char nothing;
    close(meetings[meeting][1]);
    if (read(meetings[meeting][0], &nothing, 1) < 0) die("read");
}

static void run_process(long process, int store_listener) {
    prctl(PR_SET_PDEATHSIG, SIGKILL); /* the parent ends as soon as any process fails */
    if ((epoll = epoll_create1(0)) < 0) die("epoll_create1");
    if (process == 0) prepare_store(store_listener);
    else prepare_worker(process - 1);
    meet(START);
    double cpu = cpu_seconds();
    if (process == 0) run_store(store_listener);
    else run_worker();
    report->cpu_s = cpu_seconds() - cpu;
    report->ended_at = wall_seconds();
    meet(ALL_FORMED);
    check_ring();
    reset_ring_at_exit();
    meet(ALL_CHECKED);
    exit(0);
}

static void print_reports(const struct report *reports, double began_at) {
    struct report store = reports[0], workers = {0};
    for (long i = 1; i <= job.workers; i++) {
        workers.cpu_s += reports[i].cpu_s;
        workers.connections += reports[i].connections;
        workers.writes += reports[i].writes;
        workers.bytes += reports[i].bytes;
        if (reports[i].ended_at > workers.ended_at) workers.ended_at = reports[i].ended_at;
    }
    double cpu_s = workers.cpu_s + store.cpu_s;
    printf("N=%ld seconds=%.3f cpu_s=%.3f store_cpu_s=%.3f cpu_us_per_rank=%.2f connections=%ld "
           "writes=%ld bytes=%ld store_connections=%ld store_requests=%ld store_writes=%ld "
           "store_bytes=%ld\n",
           job.n, workers.ended_at - began_at, cpu_s, store.cpu_s, cpu_s / job.n * 1e6,
           workers.connections, workers.writes, workers.bytes, store.connections, store.requests,
           store.writes, store.bytes);
}

int main(int argc, char **argv) {
    if (argc != 3 && argc != 4) {
        fprintf(stderr, "usage: formation_limit N WORKERS [WINDOW]\n");
        return 2;
    }
    job.n = whole_number("N", argv[1], 1, 1L << 24);
    job.workers = whole_number("WORKERS", argv[2], 1, job.n < MAX_WORKERS ? job.n : MAX_WORKERS);
    long most_ranks = (job.n + job.workers - 1) / job.workers;
    job.window = argc == 4 ? whole_number("WINDOW", argv[3], MIN_WINDOW, 1L << 24) : most_ranks;
    if (job.window > most_ranks) job.window = most_ranks;
    need_descriptors(3 * most_ranks + job.window + DESCRIPTORS_SPARE);
    need_descriptors(job.workers * job.window + DESCRIPTORS_SPARE);
    /* The store may see a rank leave later than the next one come, so it takes all it may have. */
    struct rlimit limit;
    getrlimit(RLIMIT_NOFILE, &limit);
    need_descriptors((long)limit.rlim_max);

    job.prefix = draw_prefix();
    job.store = address_of_process(0);
    int store_listener = new_listener(&job.store, INT32_MAX);
    struct report *reports = mmap(NULL, (1 + job.workers) * sizeof *reports, PROT_READ | PROT_WRITE,
                                  MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (reports == MAP_FAILED) die("mmap");
    for (int i = 0; i < MEETINGS; i++)
        if (pipe(meetings[i])) die("pipe");
    for (long process = 0; process <= job.workers; process++) {
        pid_t child = fork();
        if (child < 0) die("fork");
        report = &reports[process];
        if (child == 0) run_process(process, store_listener);
    }
    close(meetings[ALL_FORMED][1]);
    close(meetings[ALL_CHECKED][1]);
    meet(START);
    double began_at = wall_seconds();
    for (int status; wait(&status) > 0;)
        if (status) fail("a process has failed");
    print_reports(reports, began_at);
    return 0;
}
