/* All ranks of a real NCCL, and its roots, in one process (`--real bootstrap`).
 *
 * This program is linked with the user's archive. The linker's --wrap sends the archive's calls of
 * libc to the functions named __wrap_* here, so the library itself is unchanged. Each rank is a
 * fiber that calls ncclCommInitRank, and stops when the library's bootstrapInit returns. Nothing
 * here knows the library's protocol, the topology of its connections or the layout of its records.
 *
 *   main.c       the settings, and what ranks and roots call
 *   fibers.c     stacks, the scheduler and the events of virtual time
 *   spinning.c   how time passes while a fiber tries its sockets in a loop
 *   threads.c    sleeps, clocks, threads and locks, as fibers see them
 *   sockets.c    descriptors, addresses, listeners, and closing
 *   connecting.c the handshake
 *   streams.c    sending, receiving and polling
 *   store.c      a TCPStore, for libraries that form their ring through one
 *   memory.c     the allocator
 *   tables.c     arrays with a record for each rank: sharing them, and verifying them
 *   samples.c    where roots compute and where anyone sleeps, for a profile
 *   report.c     the log, the progress, and how the run has ended
 */
#pragma once
#undef _FORTIFY_SOURCE
#define _GNU_SOURCE
#include <errno.h>
#include <netinet/in.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/types.h>

#define UNUSED __attribute__((unused))
#define NORETURN __attribute__((noreturn))
#define RARELY(condition) __builtin_expect(!!(condition), 0)

typedef int64_t nanos;
#define SECOND ((nanos)1000000000)
#define MILLISECOND ((nanos)1000000)
#define NEVER INT64_MAX

static inline nanos later(nanos a, nanos b) { return a > b ? a : b; }
static inline nanos earlier(nanos a, nanos b) { return a < b ? a : b; }
static inline size_t smaller(size_t a, size_t b) { return a < b ? a : b; }

static inline int fail(int error) {
  errno = error;
  return -1;
}

/* The wrappers apply to this program's own calls, too. These are libc's functions. */
void *__real_malloc(size_t size);
void *__real_calloc(size_t count, size_t size);
void *__real_realloc(void *block, size_t size);
void __real_free(void *block);
void *__real_memset(void *block, int value, size_t size);
ssize_t __real_read(int fd, void *data, size_t size);
ssize_t __real_write(int fd, const void *data, size_t size);
int __real_close(int fd);

/* ---- main.c ---- */

enum { MAX_SYN_RETRIES = 160 };

/* What emucoll has asked for. protocol.py describes the fields. */
struct settings {
  int64_t nranks, roots, stops_at_ring, record_bytes, surveys, samples;
  int64_t max_rss_bytes, spin_s, events_fd, rows_fd;
  int64_t latency, host_latency, rack_latency, handshake_latency, hosts_per_rack;
  int64_t send, receive, connect, accept, listen, store_read, byte_femtos;
  int64_t somaxconn, window_bytes, nofile, syn_give_up, syn_retry_count;
  nanos syn_retries[MAX_SYN_RETRIES];
};
extern struct settings settings;

enum state { READY, WAITING, SLEEPING, FINISHED, NOT_STARTED, CRASHED, FAILED };
enum wait { FOR_NOTHING, FOR_CONNECTION, FOR_DATA, FOR_ROOM, FOR_THREAD };

/* A rank, a root or the store: what would be a process on a cluster. */
struct process {
  nanos crashes_at;
  int64_t messages, bytes;
  struct holding *holdings; /* one for each table */
  int32_t chain;            /* the longest of its threads' chains */
  int32_t host;
  int32_t descriptors, peak_descriptors;
  int64_t connections, dropped_syns;
  nanos first_connect_at, formed_at, bootstrapped_at, finished_at;
  nanos cpu;             /* counted only for roots */
  nanos in_socket_calls; /* counted only for roots and the store */
  int64_t requests;      /* that the store has served */
  bool has_met_rank;
  struct process *neighbour; /* the first rank that it has connected to */
  struct fiber *fiber; /* its newest thread for a root, and its first for a rank */
  /* The descriptors that a rank has had. They are listed only if ranks may exit. */
  int *opened;
  int32_t opened_count;
};

/* The ranks come first, then the roots, and then the store. */
extern struct process *processes;
extern int64_t unfinished_ranks, started_ranks, formed_ranks;
extern bool expects_exits;

static inline int64_t number_of(const struct process *process) { return process - processes; }
static inline bool is_rank(const struct process *process) {
  return number_of(process) < settings.nranks;
}
static inline struct process *store_process(void) {
  return &processes[settings.nranks + settings.roots];
}

/* Records that the calling rank has formed its part of the ring, and stops it if that was all. */
void note_ring_formed(void);

/* ---- fibers.c ---- */

struct fiber {
  void *stack_pointer;
  nanos now;
  struct process *process;
  char *thread_locals;
  /* One thread may run far ahead of another, so they cannot share these with their process. */
  nanos wire_free_at, time_on_wire;
  int32_t chain; /* the longest chain of dependent messages that has led here */
  /* A round of tries begins with `first_idle`, and ends when that is tried in vain again. `due` is
   * the earliest known time at which one of the tries would succeed. */
  const void *first_idle;
  nanos slept_in_round, due, last_success_at;
  int32_t idle_calls, idle_rounds;
  int32_t number;
  uint8_t state, wait;
  bool is_measured; /* whether its CPU time passes as virtual time */
  bool has_just_sent, has_read_clock, has_spun_without_clock;
  int32_t extra_tries;
  struct process *awaited;
  uint64_t timer; /* tells its current timer from those that are out of date */
  nanos timer_at, wakes_at;
  nanos started_at;
  nanos joined_sent_at; /* when one interface can have sent the bytes of the joined threads */
  bool is_detached;
  struct fiber *next; /* among the ready threads, or among the unused */
  struct fiber *joiner, *awaited_thread;
  void *(*function)(void *);
  void *argument;
};

extern struct fiber *self;
/* Counts everything that brings the run nearer to its end. Without that, it hangs or spins. */
extern volatile uint64_t progress;
extern volatile uint64_t switches;
/* The time of the latest event. Fibers that need no event run ahead of it. */
extern nanos event_time;

void set_up_fibers(void);
/* Makes a fiber, which runs once it is made ready. The first ones must be the ranks, in order. */
struct fiber *new_fiber(struct process *process, void *(*function)(void *), void *argument);
/* Lets a later thread use the stack of a finished one. */
void release_fiber(struct fiber *fiber);
void make_ready(struct fiber *fiber);
/* Lets `function(argument)` run once nothing earlier than `time` can happen any more. */
void schedule(nanos time, void (*function)(void *), void *argument);
/* Switches away from the calling fiber. */
void suspend(enum state state);
void sleep_until(nanos time);
/* Waits to be woken, and returns false if `deadline` comes first. It may return too early. */
bool wait_until(nanos deadline);
/* The same, but the caller's clock stays where it is. */
bool wait_for_event_time(nanos time);
void add_measured_cpu(void);
/* Leaves the CPU time since the last count out, because it was this program's own. */
void restart_cpu_count(void);
/* A sample during this would charge the measurement to the library's function that caused it. */
extern volatile bool is_reading_cpu_clock;
/* Runs until all ranks have finished, or until nothing can go on. */
void run_fibers(void);
/* Writes the return addresses of a suspended fiber to `frames`, and returns their number. */
int stack_of(struct fiber *fiber, void **frames, int capacity);
size_t stack_depth(const void *frame);
bool is_beyond_stack(const void *stack_pointer);
bool is_on_stack(const void *stack_pointer);
void *reserve(size_t size, int protection);

static inline void wake(struct fiber *fiber) {
  if (!fiber) return;
  if (fiber->state == WAITING) make_ready(fiber);
  fiber->first_idle = NULL;
}

/* A fiber must not run ahead beyond the crash of its rank. The event of the crash does the rest. */
static inline void stop_if_crashed(void) {
  while (RARELY(self->now > self->process->crashes_at)) suspend(SLEEPING);
}

/* Advances the calling fiber's clock past a call that can begin at `earliest` and takes `cost`. */
static inline void spend(nanos earliest, nanos cost) {
  if (RARELY(self->is_measured)) {
    add_measured_cpu();
    self->process->in_socket_calls += cost;
  }
  self->last_success_at = self->now = later(self->now, earliest) + cost;
  stop_if_crashed();
  self->first_idle = NULL;
  self->idle_rounds = 0;
  self->has_just_sent = self->has_read_clock = self->has_spun_without_clock = false;
  progress++;
}

/* ---- spinning.c ---- */

/* One rank really spins so often at first, which shows a loop that reads the clock only rarely. */
enum { TRIES_TO_FIND_CLOCK = 1 << 17 };
/* Whether some loop may have kept time in a way that could not be followed. */
extern bool has_unfollowed_loop;

/* A non-blocking call succeeds, and takes that long, if it would succeed within a millisecond.
 * Stepping through each of the short waits in a ring would be several times slower. */
static inline bool is_due(nanos time) { return time <= self->now + MILLISECOND; }
/* Notes that a call on `what` has found nothing to do, and would succeed at `due`, or NEVER if that
 * is not known. If the caller is in a loop, this lets time pass. */
void note_idle_call(const void *what, nanos due);

/* ---- sockets.c, connecting.c and streams.c ---- */

enum socket_kind { UNCONNECTED, LISTENER, CONNECTED, LOCAL };

struct socket {
  /* What the peer has sent, and this end has not read. */
  struct chunk *first_chunk, *last_chunk;
  struct socket *peer; /* NULL once that end is closed */
  struct fiber *reader, *writer;
  struct process *process, *peer_process;
  nanos latency;
  uint32_t unread, piece_offset;
  uint8_t kind;
  bool is_nonblocking, resets_at_close;
  bool is_connecting; /* until a call of connect has returned the outcome */
  uint16_t port, peer_port;
  /* From when it can send: the end of the handshake, or when a full connection got room again. It
   * is NEVER while the outcome of the handshake is open. */
  nanos room_at;
  /* When the end of the stream arrives, and when a reset does. Zero means that none is due. */
  nanos closed_at, reset_at;
  /* When this end has called shutdown for each direction, or NEVER. */
  nanos read_shut_at, write_shut_at;
  nanos established_at, receive_timeout, send_timeout;
  int32_t error; /* what a call returns, once, after the reset */
  int32_t references;
  struct listener *listener;
  struct socket *next; /* in an accept queue, or among the unused */
  void *store_client;
};

enum { FIRST_VIRTUAL_FD = 1 << 24, STORE_PORT = 29500 };
extern struct socket **descriptors;

static inline bool is_virtual(int fd) { return fd >= FIRST_VIRTUAL_FD; }
/* Returns the open socket with this virtual descriptor, or sets errno. */
struct socket *socket_of(int fd);
void set_up_sockets(void);
/* Opens the store's listener, on the first host. */
void listen_for_store(void);
/* Takes the next connection of a listener, if it has one. */
struct socket *take_connection(struct socket *listening);
/* When a listener's next connection arrives, or NEVER if it has none. */
nanos connection_time(const struct socket *listening);
void close_socket(struct socket *socket);
/* Closes the descriptors of the calling fiber's rank, as the kernel does when a process ends. */
void close_all_descriptors(void);
/* Lets a reset arrive at `time`, unless an earlier one does. */
void reset_socket(struct socket *socket, nanos time, int error);
int64_t host_at(const struct sockaddr_in *address);
/* Returns the next of the ports that the kernel of a host chooses by itself. */
int next_free_port(int64_t host);
/* Returns the socket that listens at a port, or NULL. */
struct socket *listener_at(int64_t host, int port);
/* Queues the listener's end of a new connection, and returns it, or NULL if the queue is full. */
struct socket *queue_connection(struct socket *listening, nanos established_at);

/* Both return whether the call can go on. One that may wait does so until its timeout. */
bool await_readable(struct socket *socket, bool may_wait);
bool await_writable(struct socket *socket, bool may_wait);
void discard_unread(struct socket *socket);
/* Queues data for the peer, however full the connection is. */
void transmit(struct socket *socket, const char *data, size_t size);
/* Takes up to `size` bytes of the oldest unread piece, which must exist. It charges no time. */
size_t take_bytes(struct socket *socket, char *data, size_t size);
/* When the oldest unread piece arrives, or NEVER if there is none. */
nanos data_time(const struct socket *socket);

/* ---- store.c ---- */

/* Both are events, whose argument is the store's socket. */
void store_accepts(void *listening);
void store_reads(void *socket);

/* ---- memory.c ---- */

void set_up_memory(void);

/* ---- tables.c ---- */

/* Each table has a region of the address space, so an address shows to which table it belongs, even
 * after an index has overflowed. */
enum { MAX_TABLES = 32, REGION_BITS = 38 };
extern char *table_regions;

static inline bool is_in_table(const void *address) {
  return (uintptr_t)address - (uintptr_t)table_regions < (uintptr_t)MAX_TABLES << REGION_BITS;
}

void add_table(const char *description);
void set_up_tables(void);
/* Returns the calling rank's table if that is what this allocation is, or else NULL. */
void *allocate_table(uintptr_t caller, size_t depth, size_t size);
/* Returns the table of --record-bytes, with the calling rank's own record filled in. */
void *allocate_records(void);
size_t table_size(const void *address);
/* Whether other ranks use this memory too, so that clearing it would erase their records. */
bool is_shared(const void *address);
/* Verifies a send from a table, and returns whether the bytes may travel as a pointer. */
bool check_sent(const char *data, size_t size);
void receive_into_table(char *to, const char *from, size_t size, const struct process *sender);
/* Ends the run if the calling rank lacks any record. */
void check_complete(void);
void write_tables(FILE *json);

/* ---- samples.c ---- */

void start_sampling(void);
void note_sleep(nanos duration);
void write_samples(FILE *json);

/* ---- report.c ---- */

/* Writes the member `frames` of a JSON object. */
void write_frames(FILE *json, void *const *frames, int count);
void set_up_reporting(void);
/* Starts the timer that reports the progress, and watches for spins and for lack of memory. */
void start_ticking(void);
void note_allocation(uintptr_t caller, size_t depth, size_t size);
/* Reports how the run has ended, and exits. The format gives further members of a JSON object. */
NORETURN void end_run(const char *outcome, const char *format, ...)
    __attribute__((format(printf, 2, 3)));
/* Ends the run because the library needs something that this program lacks. */
NORETURN void end_unsupported(const char *what);
