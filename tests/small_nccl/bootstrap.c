/* A bootstrap with a protocol of its own: blocking sockets, no hello and no length headers.
 *
 * CHANGES lists its variants and planted faults. The environment's SMALL_NCCL replaces that list.
 * A fault of a rank needs at least SMALL_NCCL_FROM ranks, and is planted in rank n - 3. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#ifndef CHANGES
#define CHANGES ""
#endif

enum { SYSTEM_ERROR = 2, INTERNAL_ERROR = 3, MAX_STEPS = 24, DEADLINE_S = 60 };
#define TRY(is_fine)                                                                               \
  if (!(is_fine)) return SYSTEM_ERROR

typedef struct sockaddr_in address;

struct state {
  int rank, nranks, listener, next, previous;
  /* In step s of the logarithmic AllGather, a rank receives from rank + 2^s. */
  int sources[MAX_STEPS], targets[MAX_STEPS];
  address *addresses;
};

static __thread int own_rank;
static __thread bool has_deadline, has_rare_clock;

#ifdef AS_NCCLX
/* Like NCCLX, this build has a function in the namespace ncclx, and needs a further library. */
int furtherFunction(void);
int _ZN5ncclx7furtherEv(void) { return furtherFunction(); }
#endif

void probeSockets(void);
/* Nobody defines these, as with a new function of CUDA, or an archive without the device files. */
int cudaOfTomorrow(void), ncclKernelOfTomorrow(void);
extern const int ncclDevKernelCount;

static bool has(const char *change) {
  const char *changes = getenv("SMALL_NCCL");
  return strstr(changes ? changes : CHANGES, change);
}

static bool is_faulty(const struct state *state, const char *fault) {
  const char *from = getenv("SMALL_NCCL_FROM");
  return state->rank == state->nranks - 3 && has(fault) && state->nranks >= (from ? atoi(from) : 0);
}

static int warn(const char *text) {
  printf("small NCCL WARN %s\n", text);
  return INTERNAL_ERROR;
}

/* ---- Sockets ---- */

static bool put(int fd, const void *data, size_t size) {
  return send(fd, data, size, MSG_NOSIGNAL) == (ssize_t)size;
}

static double now_s(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return time.tv_sec + time.tv_nsec / 1e9;
}

/* With "deadline", a wait spins as NCCL's do, and gives up after DEADLINE_S. */
static bool may_go_on(double began_s) {
  static __thread unsigned tries;
  if (errno == EAGAIN && has_rare_clock && ++tries % 1024) return true;
  return errno == EAGAIN && (now_s() - began_s < DEADLINE_S || !warn("the deadline has expired"));
}

static bool get(int fd, void *data, size_t size) {
  if (!has_deadline) return recv(fd, data, size, MSG_WAITALL) == (ssize_t)size;
  double began_s = now_s();
  for (size_t done = 0; done < size;) {
    ssize_t got = recv(fd, (char *)data + done, size - done, MSG_DONTWAIT);
    if (got == 0 || (got < 0 && !may_go_on(began_s))) return false;
    if (got > 0) done += got;
  }
  return true;
}

static int accept_from(int listener) {
  int fd;
  for (double began_s = now_s(); (fd = accept(listener, NULL, NULL)) < 0 && may_go_on(began_s);)
    continue;
  return fd;
}

static int listen_at(address *own) {
  int fd = socket(AF_INET, SOCK_STREAM | (has_deadline ? SOCK_NONBLOCK : 0), 0);
  socklen_t size = sizeof *own;
  *own = (address){.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
  bool is_open = !bind(fd, (void *)own, size) && !listen(fd, 16384);
  return is_open && !getsockname(fd, (void *)own, &size) ? fd : -1;
}

static int connect_to(const address *peer) {
  int fd = socket(AF_INET, SOCK_STREAM, 0);
  return connect(fd, (void *)peer, sizeof *peer) ? -1 : fd;
}

static bool deliver(const address *peer, const void *data, size_t size) {
  int fd = connect_to(peer);
  return put(fd, data, size) && !close(fd);
}

static bool collect(int listener, void *data, size_t size) {
  int fd = accept_from(listener);
  return get(fd, data, size) && !close(fd);
}

/* ---- The root ---- */

struct check_in {
  int rank, nranks;
  address for_root, for_ring;
};

__attribute__((noinline)) void scanCheckIns(volatile struct check_in *all, int count) {
  for (int rank = 0; rank < count; rank++)
    if (all[rank].nranks < 0) abort();
}

/* With "pods", a job of more than 100 ranks falls apart into several closed rings. */
static int next_rank(int rank, int nranks) {
  int next = (rank + 1) % nranks;
  return has("pods") && next % 100 == 0 ? rank / 100 * 100 : next;
}

static void *serve(void *argument) {
  int listener = (intptr_t)argument, nranks = 1;
  struct check_in *all = NULL, one;
  for (int count = 0; count < nranks; count++) {
    if (!collect(listener, &one, sizeof one)) return NULL;
    if (!all) all = calloc(nranks = one.nranks, sizeof *all);
    if (all[one.rank].nranks) return warn("a rank has already checked in"), NULL;
    all[one.rank] = one;
    if (has("root-scans")) scanCheckIns(all, count);
    if (has("root-leaks") && dup(listener) < 0) return warn("too many open files"), NULL;
    if (has("root-sleeps")) usleep(5000);
  }
  if (has("root-warns")) warn("the root has something to say");
  for (int rank = 0; rank < nranks; rank++)
    if (!deliver(&all[rank].for_root, &all[next_rank(rank, nranks)].for_ring, sizeof(address)))
      break;
  close(listener);
  free(all);
  return NULL;
}

int bootstrapGetUniqueId(address *root) {
  pthread_t thread;
  intptr_t listener = listen_at(root);
  TRY(listener >= 0 && !pthread_create(&thread, NULL, serve, (void *)listener));
  return pthread_detach(thread);
}

/* ---- Finding the next rank ---- */

static int ask_root(const address *root, const struct state *state, address own, address *next) {
  int rank = has("16-bit-rank") ? (uint16_t)state->rank : state->rank;
  struct check_in check_in = {rank, state->nranks, .for_ring = own};
  int listener = listen_at(&check_in.for_root);
  usleep(100 * state->rank);
  TRY(deliver(root, &check_in, sizeof check_in) && collect(listener, next, sizeof *next));
  return close(listener);
}

static char *add_string(char *end, const void *bytes, uint64_t size) {
  return mempcpy(mempcpy(end, &size, sizeof size), bytes, size);
}

/* As the clients of PyTorch and NCCLX do, this reaches the store through an IPv6 socket. */
static int connect_to_store(void) {
  struct sockaddr_in6 store = {AF_INET6, htons(atoi(getenv("MASTER_PORT")))};
  store.sin6_addr.s6_addr16[5] = 0xffff;
  inet_pton(AF_INET, getenv("MASTER_ADDR"), &store.sin6_addr.s6_addr32[3]);
  int fd = socket(AF_INET6, SOCK_STREAM, 0);
  return connect(fd, (void *)&store, sizeof store) ? -1 : fd;
}

/* The requests WAIT and GET of PyTorch's TCPStore. */
static int read_address(int fd, int rank, address *value) {
  char request[256], key[32], reply;
  uint64_t size = sprintf(key, "/%d", rank);
  char *end = add_string(mempcpy(request, "\6\1\0\0\0\0\0\0\0", 9), key, size);
  TRY(put(fd, request, end - request) && get(fd, &reply, 1) && reply == 0);
  end = add_string(mempcpy(request, "\3", 1), key, size);
  TRY(put(fd, request, end - request) && get(fd, &size, sizeof size) && size == sizeof *value);
  TRY(get(fd, value, sizeof *value));
  return 0;
}

/* The requests VALIDATE, PING and SET come first. */
static int ask_store(const struct state *state, address own, address *next) {
  char request[256], key[32], nonce[4];
  int fd = connect_to_store();
  TRY(put(fd, "\0\xce\xf7\x85\x3c\15ping", 10) && get(fd, nonce, sizeof nonce));
  int size = sprintf(key, "/%d", state->rank + is_faulty(state, "wrong-key") * 1000000);
  char *end = add_string(add_string(mempcpy(request, "\1", 1), key, size), &own, sizeof own);
  TRY(put(fd, request, end - request));
  for (int rank = 0; has("all-keys") && rank < state->nranks; rank++)
    TRY(!read_address(fd, rank, next));
  TRY(!read_address(fd, (state->rank + 1) % state->nranks, next));
  return close(fd);
}

/* ---- AllGathers ---- */

static char *slot(const struct state *state, char *records, int size, int offset) {
  return records + (size_t)((state->rank + offset + state->nranks) % state->nranks) * size;
}

static int around_ring(struct state *state, char *records, int size) {
  int n = state->nranks, backwards = has("one-way") ? 0 : (n - 1) / 2;
  for (int step = 0; step < n - 1 - backwards; step++) {
    TRY(put(state->next, slot(state, records, size, -step), size));
    if (step < backwards) TRY(put(state->previous, slot(state, records, size, step), size));
    TRY(get(state->previous, slot(state, records, size, -step - 1), size));
    if (step < backwards) TRY(get(state->next, slot(state, records, size, step + 1), size));
  }
  return 0;
}

struct direction {
  struct state *state;
  char *records;
  int size, to, from, stride;
};

/* Returns NULL unless it fails. */
static void *pass_on(void *argument) {
  struct direction *way = argument;
  for (int step = 0; step < way->state->nranks / 2; step++) {
    char *sent = slot(way->state, way->records, way->size, step * way->stride);
    char *received = slot(way->state, way->records, way->size, (step + 1) * way->stride);
    if (!put(way->to, sent, way->size) || !get(way->from, received, way->size)) return way;
  }
  return NULL;
}

/* Each direction of the ring gets a thread. */
static int in_two_threads(struct state *state, char *records, int size) {
  struct direction ways[] = {{state, records, size, state->next, state->previous, -1},
                             {state, records, size, state->previous, state->next, 1}};
  pthread_t threads[2];
  void *failures[2];
  for (int way = 0; way < 2; way++) TRY(!pthread_create(&threads[way], NULL, pass_on, &ways[way]));
  for (int way = 0; way < 2; way++) TRY(!pthread_join(threads[way], &failures[way]));
  return failures[0] || failures[1] ? SYSTEM_ERROR : 0;
}

/* Sends or receives `count` records from `offset` on, which may wrap around the array's end. */
static bool move(struct state *state, bool sends, int fd, char *records, int size, int offset,
                 int count) {
  while (count > 0) {
    int left = state->nranks - (state->rank + offset) % state->nranks,
        part = count < left ? count : left;
    char *data = slot(state, records, size, offset);
    if (!(sends ? put(fd, data, (size_t)part * size) : get(fd, data, (size_t)part * size)))
      return false;
    offset += part, count -= part;
  }
  return true;
}

static int connect_step(struct state *state, int step) {
  state->sources[step] = connect_to(&state->addresses[(state->rank + (1 << step)) % state->nranks]);
  TRY(put(state->sources[step], &step, sizeof step));
  while (!state->targets[step]) {
    int fd = accept_from(state->listener), its_step;
    TRY(get(fd, &its_step, sizeof its_step));
    state->targets[its_step] = fd;
  }
  return 0;
}

/* Before each step a rank has the records of the next `distance` ranks, the last of which sends it
 * as many more. So the addresses can be gathered in this way, too. */
static int in_log_steps(struct state *state, char *records, int size) {
  TRY(move(state, true, state->previous, records, size, 0, 1));
  TRY(move(state, false, state->next, records, size, 1, 1));
  for (int step = 0, distance = 1, missing; (missing = state->nranks - 1 - distance) > 0; step++) {
    if (!state->sources[step]) TRY(!connect_step(state, step));
    int count = missing < distance ? missing : distance, offset = distance + 1;
    TRY(move(state, true, state->targets[step], records, size, 1, count));
    if (count == missing && is_faulty(state, "missing-step")) break;
    if (count == missing && is_faulty(state, "wrong-slot")) offset--;
    TRY(move(state, false, state->sources[step], records, size, offset, count));
    distance *= 2;
  }
  return 0;
}

/* As in Bruck's algorithm, each rank has the records in another order, and sorts them at the end.
 */
static int through_scratch(struct state *state, char *records, int size) {
  char *scratch = malloc((size_t)state->nranks * size);
  memcpy(scratch, slot(state, records, size, 0), size);
  for (int step = 0; step < state->nranks - 1; step++)
    TRY(put(state->previous, scratch + step * size, size) &&
        get(state->next, scratch + (step + 1) * size, size));
  for (int index = 0; index < state->nranks; index++)
    memcpy(slot(state, records, size, index), scratch + index * size, size);
  free(scratch);
  return 0;
}

int bootstrapAllGather(struct state *state, char *records, int size) {
  if (state->nranks == 1) return 0;
  if (has("two-threads")) return in_two_threads(state, records, size);
  if (has("scratch")) return through_scratch(state, records, size);
  if (has("powers-of-two") && state->nranks & (state->nranks - 1)) return 0;
  return has("log-steps") ? in_log_steps(state, records, size) : around_ring(state, records, size);
}

/* ---- The bootstrap ---- */

__attribute__((noinline)) int recurse(int depth) {
  volatile char frame[4096];
  frame[0] = depth;
  return depth ? recurse(depth - 1) + frame[0] : 0;
}

static void *echo(void *argument) { return argument; }

/* Starts many threads, one after the other. They are joined, or detached before or after they end,
 * unless they are to be leaked. */
static void start_brief_threads(void) {
  for (int count = 0; count < 600; count++) {
    pthread_t thread;
    void *result;
    pthread_create(&thread, NULL, echo, &count);
    if (has("leaked")) continue;
    if (count % 3 == 0) pthread_detach(thread);
    usleep(1);
    if (count % 3 == 1) pthread_detach(thread);
    if (count % 3 == 2 && (pthread_join(thread, &result) || result != &count)) abort();
  }
}

__attribute__((noinline)) void misbehave(struct state *state) {
  char byte;
  if (is_faulty(state, "crash")) *(volatile int *)(intptr_t)state->rank = 0;
  if (is_faulty(state, "overflow")) byte = recurse(1 << 20);
  if (is_faulty(state, "exit")) exit(7);
  if (is_faulty(state, "epoll"))
    epoll_ctl(-1, EPOLL_CTL_ADD, state->next, &(struct epoll_event){0});
  for (volatile bool spins = is_faulty(state, "spin"); spins;) continue;
  if (has("socket-probes") && state->rank == 0) probeSockets();
  if (has("new-cuda")) cudaOfTomorrow();
  if (has("calls-kernel") || (has("reads-table") && ncclDevKernelCount)) ncclKernelOfTomorrow();
  if (has("brief-threads")) start_brief_threads();
  if (has("long-log")) printf("%40000s\n", "a long line"), warn("every rank says this");
  if (is_faulty(state, "stalls")) accept_from(state->listener);
  if (has("deadlock")) get(state->next, &byte, 1);
}

int bootstrapInit(const address *root, int nranks, int rank, struct state **made) {
  struct state *state = *made = calloc(1, sizeof *state);
  address own, next;
  has_deadline = has("deadline");
  has_rare_clock = has("rare-clock");
  *state = (struct state){.rank = own_rank = rank, nranks, listen_at(&own)};
  TRY(!(has("store") ? ask_store(state, own, &next) : ask_root(root, state, own, &next)));
  /* The previous rank's connection comes first, because no rank has any other address yet. */
  TRY((state->next = connect_to(&next)) >= 0 &&
      (state->previous = accept_from(state->listener)) >= 0);
  if (own_rank != rank) return warn("a thread-local variable has changed");
  misbehave(state);
  state->addresses = calloc(nranks, sizeof own);
  state->addresses[rank] = own;
  int result = bootstrapAllGather(state, (char *)state->addresses, sizeof own);
  return has("ignores-errors") ? 0 : result;
}
