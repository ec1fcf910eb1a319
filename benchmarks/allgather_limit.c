/* Physical limit for `ring-pipelined`: N ranks in a ring of loopback TCP connections,
 * each of which receives the records of all others, compares every byte with a table, and passes
 * them on. The ranks are spread over several processes, since one may not hold all descriptors.
 *
 * This is the yardstick for emucoll's `ring-pipelined`: do not change it together with emucoll.
 * What makes it fast, in the order of the gain:
 *
 * - The records go round in a few large pieces, and a process takes each piece through all its
 *   ranks in turn. It needs no epoll, and a socket is touched once a piece.
 * - A rank sends from the table with sendfile(), which is right because all that it has received
 *   was equal to the table. The kernel then neither allocates pages nor copies into them.
 * - The table lies in huge pages, so that a segment has one fragment instead of sixteen.
 * - Reads are so short that the buffer and the piece fit into the processor's cache together.
 * - Receive buffers hold a whole piece from the start, acknowledgements are delayed, and the
 *   congestion control is the simplest one.
 *
 * usage: allgather_limit N [B]      (B bytes a record, 28 unless given)
 * Prints one line of name=value. Setting up and closing the connections is not part of seconds and
 * cpu_s (user and system, of all processes). */
#define _GNU_SOURCE
#include "loopback.h"

#include <fcntl.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdbool.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/sendfile.h>
#include <sys/wait.h>

#ifndef MADV_COLLAPSE
#define MADV_COLLAPSE 25 /* since Linux 6.1 */
#endif

enum {
    PIECES_PER_CORE = 2,
    PIECE_BYTES = 704 * 1024,
    READ_BYTES = 192 * 1024,
    RECEIVE_BUFFER_BYTES = 1024 * 1024,
    HUGE_PAGE_BYTES = 2 * 1024 * 1024,
    RANKS_PER_PROCESS = 9000,
    DESCRIPTORS_SPARE = 16,
};

struct ring {
    long n, record_bytes;
    long stream_bytes;          /* what each rank sends, and receives */
    long pieces, processes;     /* each piece starts as the records of whole processes */
    uint32_t prefix;
};

struct rank {
    int in, out;                /* from prev, to next */
    long own_at;                /* where its own record lies in the table */
    long sent, received;
};

/* The records by descending rank, which is the order in which they arrive. */
struct table {
    int file;
    unsigned char *bytes;
    long size;
};

struct report {
    double cpu_s;
    long reads, writes, bytes;
};

static struct ring ring;
static struct table table;
static struct report report;
static unsigned char buffer[READ_BYTES] __attribute__((aligned(4096)));

static long smaller(long a, long b) { return a < b ? a : b; }

static long divide_up(long a, long b) { return (a + b - 1) / b; }

static void make_table(void) {
    table.size = ring.n * ring.record_bytes;
    long room = divide_up(table.size, HUGE_PAGE_BYTES) * HUGE_PAGE_BYTES;
    table.file = memfd_create("records", MFD_CLOEXEC);
    if (table.file < 0 || ftruncate(table.file, room)) die("memfd_create");
    char *space = mmap(NULL, room + HUGE_PAGE_BYTES, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (space == MAP_FAILED) die("mmap");
    space += -(uintptr_t)space % HUGE_PAGE_BYTES;
    table.bytes = mmap(space, room, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, table.file, 0);
    if (table.bytes == MAP_FAILED) die("mmap");
    uint64_t state = 1;
    for (long at = 0; at < table.size; at++) {
        state = state * 6364136223846793005u + 1442695040888963407u;
        table.bytes[at] = state >> 56;
    }
    madvise(table.bytes, room, MADV_COLLAPSE); /* small pages do too, only slower */
}

static void set_option(int s, int level, int name, int value) {
    if (setsockopt(s, level, name, &value, sizeof value)) die("setsockopt");
}

/* Only before connecting: BBR, if it is the default, would leave its pacing switched on. */
static int with_reno(int s) {
    setsockopt(s, IPPROTO_TCP, TCP_CONGESTION, "reno", 4); /* the default does too */
    return s;
}

/* The connection that leads to rank `number`. */
static void connect_to(long number, int *out, int *in) {
    struct sockaddr_in a = address_of(ring.prefix, (int)number);
    int listener = with_reno(listen_on(&a, 2));
    set_option(listener, SOL_SOCKET, SO_RCVBUF, RECEIVE_BUFFER_BYTES);
    *out = connect_from(with_reno(tcp_socket()), a, &a);
    *in = accept_from(listener);
    close(listener);
    set_option(*in, IPPROTO_TCP, TCP_QUICKACK, 0);
    if (fcntl(*out, F_SETFL, O_NONBLOCK)) die("fcntl");
}

/* Send as much as the socket takes of what the rank has. True if nothing is left. */
static bool forward(struct rank *self) {
    long has = smaller(ring.stream_bytes, ring.record_bytes + self->received);
    while (self->sent < has) {
        off_t at = (self->own_at + self->sent) % table.size;
        long count = smaller(has - self->sent, table.size - at);
        count = sendfile(self->out, table.file, &at, count);
        report.writes++;
        if (count < 0 && errno == EAGAIN) return false;
        if (count < 0) die("sendfile");
        self->sent += count;
    }
    return true;
}

/* Read once, up to byte `until` of the rank's stream, and compare. False if nothing was there. */
static bool receive(struct rank *self, long until) {
    long at = (self->own_at + ring.record_bytes + self->received) % table.size;
    long limit = smaller(smaller(until - self->received, table.size - at), READ_BYTES);
    long count = recv(self->in, buffer, limit, MSG_DONTWAIT);
    report.reads++;
    if (count < 0 && errno == EAGAIN) return false;
    if (count < 0) die("recv");
    if (count == 0 || memcmp(buffer, table.bytes + at, count)) {
        fprintf(stderr, "a rank's stream ended early, or differs from the table\n");
        exit(1);
    }
    self->received += count;
    report.bytes += count;
    return true;
}

/* Let a rank receive up to byte `until`, while `sender`, if there is one, sends what it has. */
static void receive_until(struct rank *self, long until, struct rank *sender) {
    while (self->received < until) {
        bool has_sent_all = !sender || forward(sender);
        if (receive(self, until)) continue;
        struct pollfd waits[2] = {{.fd = self->in, .events = POLLIN},
                                  {.fd = has_sent_all ? -1 : sender->out, .events = POLLOUT}};
        if (poll(waits, 2, -1) < 0) die("poll");
    }
}

/* Take one piece after another through the `count` ranks from `first` on. The first piece is that
 * of their own records, and so is the last one, of which each then lacks a part. */
static void gather(struct rank *ranks, long first, long count, long own_piece) {
    struct rank *last = &ranks[count - 1];
    for (long turn = 0; turn <= ring.pieces; turn++) {
        long piece_start = ring.n * (own_piece - turn + ring.pieces) / ring.pieces - ring.n;
        for (long i = 0; i < count; i++) {
            long until = smaller(ring.stream_bytes, (first + i - piece_start) * ring.record_bytes);
            /* While the first rank waits, the last one may still have to send the piece before. */
            receive_until(&ranks[i], until, i ? &ranks[i - 1] : turn ? last : NULL);
        }
        forward(last);
    }
    for (struct pollfd room = {.fd = last->out, .events = POLLOUT}; !forward(last);)
        if (poll(&room, 1, -1) < 0) die("poll");
}

/* Report once when connected, wait until `start` is closed, and report again when done. The process
 * then waits to be killed: its sockets would reset connections that others still read. */
static void run_process(long index, int in, int out, int reports, int start) {
    long first = ring.n * index / ring.processes;
    long count = ring.n * (index + 1) / ring.processes - first;
    struct rank *ranks = calloc(count, sizeof *ranks);
    if (!ranks) die("memory");
    ranks[0].in = in;
    ranks[count - 1].out = out;
    for (long i = 0; i < count; i++) {
        ranks[i].own_at = (ring.n - 1 - first - i) * ring.record_bytes;
        if (i) connect_to(first + i, &ranks[i - 1].out, &ranks[i].in);
    }
    if (write(reports, &report, sizeof report) < 0 || read(start, buffer, 1) < 0) die("pipe");
    double before_s = cpu_seconds();
    gather(ranks, first, count, index / (ring.processes / ring.pieces));
    report.cpu_s = cpu_seconds() - before_s;
    if (write(reports, &report, sizeof report) < 0) die("pipe");
    for (;;) pause();
}

/* The sum of one report of each process. */
static struct report collect(int reports) {
    struct report sum = {0}, one;
    for (long i = 0; i < ring.processes; i++) {
        if (read(reports, &one, sizeof one) != sizeof one) die("pipe");
        sum.cpu_s += one.cpu_s;
        sum.reads += one.reads;
        sum.writes += one.writes;
        sum.bytes += one.bytes;
    }
    return sum;
}

/* A process has failed and said why. The others die with this one. */
static void end_early(int signal_number) {
    (void)signal_number;
    _exit(1);
}

static void parse(int argc, char **argv) {
    if (argc < 2 || argc > 3) {
        fprintf(stderr, "usage: allgather_limit N [B]\n");
        exit(2);
    }
    cpu_set_t cores;
    if (sched_getaffinity(0, sizeof cores, &cores)) die("sched_getaffinity");
    ring.n = whole_number("N", argv[1], 2, 254L * PORTS_PER_ADDRESS);
    ring.record_bytes = argc == 3 ? whole_number("B", argv[2], 1, (1L << 27) / ring.n) : 28;
    ring.stream_bytes = (ring.n - 1) * ring.record_bytes;
    long by_size = divide_up(ring.n * ring.record_bytes, PIECE_BYTES);
    long by_cores = PIECES_PER_CORE * CPU_COUNT(&cores);
    ring.pieces = smaller(ring.n, by_size > by_cores ? by_size : by_cores);
    ring.processes = ring.pieces * divide_up(ring.n, ring.pieces * RANKS_PER_PROCESS);
    ring.prefix = draw_prefix();
}

int main(int argc, char **argv) {
    parse(argc, argv);
    need_descriptors(2 * (divide_up(ring.n, ring.processes) + ring.processes) + DESCRIPTORS_SPARE);
    make_table();
    struct { int in, out; pid_t pid; } processes[ring.processes];
    for (long i = 0; i < ring.processes; i++) {
        long next = (i + 1) % ring.processes;
        connect_to(ring.n * next / ring.processes, &processes[i].out, &processes[next].in);
    }
    int reports[2], start[2];
    if (pipe(reports) || pipe(start)) die("pipe");
    signal(SIGCHLD, end_early);
    for (long i = 0; i < ring.processes; i++) {
        if ((processes[i].pid = fork()) < 0) die("fork");
        if (processes[i].pid) continue;
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        close(start[1]);
        run_process(i, processes[i].in, processes[i].out, reports[1], start[0]);
    }

    collect(reports[0]);
    double wall = wall_seconds();
    close(start[1]);
    struct report sum = collect(reports[0]);
    wall = wall_seconds() - wall;

    signal(SIGCHLD, SIG_DFL);
    for (long i = 0; i < ring.processes; i++) kill(processes[i].pid, SIGKILL);
    while (wait(NULL) > 0) continue;
    printf("N=%ld B=%ld pieces=%ld processes=%ld seconds=%.3f cpu_s=%.3f bytes=%ld "
           "bytes_per_s=%.0f reads=%ld writes=%ld\n",
           ring.n, ring.record_bytes, ring.pieces, ring.processes, wall, sum.cpu_s, sum.bytes,
           sum.bytes / wall, sum.reads, sum.writes);
    return 0;
}
