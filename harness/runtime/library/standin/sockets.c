/* Wraps libc's socket calls, for two purposes. Results and errno are libc's, except where a
 * comment says how a rank among impersonated ones is helped.
 *
 * Waiting: NCCL spins on non-blocking calls while it waits for a peer. After a few calls that found
 * nothing to do, the thread sleeps in poll instead. So hundreds of ranks can share two cores, and a
 * rank's CPU time is its work.
 *
 * Counting: every connection begins with a hello of 12 bytes, a magic number and the connection's
 * purpose. On bootstrap connections each message then follows its length. That is all that is known
 * here of NCCL's protocol. */
#undef _FORTIFY_SOURCE /* it would define poll, which is wrapped here */
#include "standin.h"

#include <errno.h>
#include <inttypes.h>
#include <netinet/in.h>
#include <poll.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

/* ---- Waiting ---- */

enum { MAX_AWAITED = 8, SPINS = 8, SHORT_SLEEPS = 32, SHORT_SLEEP_MS = 1, LONG_SLEEP_MS = 20 };
enum { OWN_WAIT_US = 500 };

/* The sockets that this thread has tried since its last success. It may wait for any of them. */
static __thread struct pollfd awaited[MAX_AWAITED];
static __thread int awaited_count;
static __thread long idle_calls;
static __thread int64_t last_idle_call_us;

bool standin_waits_for_socket(void) { return idle_calls > 0; }

static int64_t now_us(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC_RAW, &time);
  return time.tv_sec * 1000000 + time.tv_nsec / 1000;
}

/* A library that sleeps between its tries may count them, and further sleep would delay its
 * deadline. */
static bool has_waited_itself(void) { return now_us() - last_idle_call_us >= OWN_WAIT_US; }

static void wait_if_idle(ssize_t result, int fd, short events) {
  if (result >= 0 || errno != EAGAIN) {
    awaited_count = idle_calls = 0;
    return;
  }
  int index = 0;
  while (index < awaited_count && (awaited[index].fd != fd || awaited[index].events != events))
    index++;
  if (index == awaited_count && awaited_count < MAX_AWAITED)
    awaited[awaited_count++] = (struct pollfd){.fd = fd, .events = events};
  if (++idle_calls > SPINS) {
    /* The sleep is limited, because NCCL may also be waiting for something that is no socket. */
    int timeout_ms = idle_calls < SPINS + SHORT_SLEEPS ? SHORT_SLEEP_MS : LONG_SLEEP_MS;
    standin_end_turn();
    if (!has_waited_itself()) poll(awaited, awaited_count, timeout_ms);
    if (is_main_thread()) standin_take_turn();
  }
  if (idle_calls >= SPINS) last_idle_call_us = now_us();
  errno = EAGAIN;
}

/* ---- Counting ---- */

enum { MAX_FD = 1 << 20, HELLO_BYTES = 12, PURPOSE_OFFSET = 8, MAX_RUNS = 64 };
enum { BOOTSTRAP = 1, RAS = 5 };
enum { MAX_TAG_BYTES = 8 }; /* a message outside the ring follows its sender's rank and a tag */

/* Consecutive messages of one size. */
struct run {
  uint32_t message_bytes;
  uint64_t messages;
};

struct connection {
  uint64_t number; /* in the order of their creation */
  bool is_outgoing;
  char hello[HELLO_BYTES];
  size_t hello_bytes;
  int purpose; /* 0 until the hello is complete */
  /* The message that is being sent: its length, how much of that has gone, and what is left. */
  uint32_t length;
  size_t length_bytes, payload_left;
  struct run runs[MAX_RUNS];
  int run_count;
};

static struct connection *connections[MAX_FD];
static int highest_fd;
/* Keeps a report from reading a connection that another thread closes meanwhile. */
static pthread_mutex_t table_lock = PTHREAD_MUTEX_INITIALIZER;
static uint64_t sent_messages, sent_bytes, opened_connections;
/* The largest message on a connection that has been closed, and so is not the ring's. */
static uint32_t largest_direct_bytes;

/* Set when a connection has shown that its messages do not follow their lengths. */
static bool has_lost_framing;
/* Set by messages of s, 2s and 4s bytes in a row, as a logarithmic AllGather sends them. */
static bool has_doubling_messages;

static void add(uint64_t *counter, uint64_t amount) {
  __atomic_add_fetch(counter, amount, __ATOMIC_RELAXED);
}

static size_t smaller(size_t a, size_t b) { return a < b ? a : b; }

static struct connection *connection_of(int fd) {
  return fd >= 0 && fd < MAX_FD ? connections[fd] : NULL;
}

static void track(int fd, bool is_outgoing) {
  static uint64_t last_number;
  if (fd < 0 || fd >= MAX_FD || connections[fd]) return;
  struct connection *connection = calloc(1, sizeof *connection);
  if (!connection) return;
  connection->number = __atomic_add_fetch(&last_number, 1, __ATOMIC_RELAXED);
  connection->is_outgoing = is_outgoing;
  pthread_mutex_lock(&table_lock);
  connections[fd] = connection;
  if (fd > highest_fd) highest_fd = fd;
  pthread_mutex_unlock(&table_lock);
}

/* Returns how many bytes at the beginning of `data` belong to the hello. */
static size_t read_hello(struct connection *connection, const char *data, size_t size) {
  size_t taken = smaller(size, HELLO_BYTES - connection->hello_bytes);
  if (taken == 0) return 0;
  memcpy(connection->hello + connection->hello_bytes, data, taken);
  connection->hello_bytes += taken;
  if (connection->hello_bytes == HELLO_BYTES) {
    memcpy(&connection->purpose, connection->hello + PURPOSE_OFFSET, sizeof connection->purpose);
    /* A connection counts now, and not in connect, whose retries depend on timing. */
    if (connection->is_outgoing && connection->purpose != RAS) {
      add(&opened_connections, 1);
      add(&sent_bytes, HELLO_BYTES);
    }
  }
  return taken;
}

static void notice_doubling(uint32_t length) {
  static __thread uint32_t last, before_last;
  if (length <= MAX_TAG_BYTES) return;
  if (length == 2 * last && last == 2 * before_last) has_doubling_messages = true;
  before_last = last;
  last = length;
}

/* Between two calls of the library, and when it is closed, a connection has only whole messages. */
static void check_framing(const struct connection *connection) {
  if (connection && (connection->length_bytes || connection->payload_left)) has_lost_framing = true;
}

static void count_message(struct connection *connection) {
  add(&sent_messages, 1);
  if (connection->length == 0) has_lost_framing = true; /* more likely the zeros of a record */
  notice_doubling(connection->length);
  int runs = connection->run_count;
  if (runs > 0 && connection->runs[runs - 1].message_bytes == connection->length)
    connection->runs[runs - 1].messages++;
  else if (runs < MAX_RUNS)
    connection->runs[connection->run_count++] = (struct run){connection->length, 1};
}

static void count_sent(struct connection *connection, const char *data, size_t size) {
  const char *end = data + size;
  if (connection->is_outgoing) data += read_hello(connection, data, size);
  if (connection->purpose == RAS) return; /* its keep-alives depend on how long the run takes */
  add(&sent_bytes, end - data);
  while (connection->purpose == BOOTSTRAP && data < end) {
    if (connection->payload_left > 0) {
      size_t taken = smaller(end - data, connection->payload_left);
      connection->payload_left -= taken;
      data += taken;
      continue;
    }
    ((char *)&connection->length)[connection->length_bytes++] = *data++;
    if (connection->length_bytes == sizeof connection->length) {
      count_message(connection);
      connection->length_bytes = 0;
      connection->payload_left = connection->length;
    }
  }
}

/* The ring's connections are the oldest that stay open. Every AllGather sends to the next rank,
 * on the outgoing one. A two-way AllGather sends on the accepted one, too. */
static void write_ring_messages(FILE *json, const char *key, bool is_outgoing) {
  struct connection *ring = NULL;
  for (int fd = 0; fd <= highest_fd; fd++) {
    struct connection *connection = connections[fd];
    if (connection && connection->purpose == BOOTSTRAP && connection->is_outgoing == is_outgoing &&
        (!ring || connection->number < ring->number))
      ring = connection;
  }
  fprintf(json, ",\"%s\":[", key);
  for (int index = 0; ring && index < ring->run_count; index++)
    fprintf(json, "%s[%" PRIu32 ",%" PRIu64 "]", index ? "," : "", ring->runs[index].message_bytes,
            ring->runs[index].messages);
  fprintf(json, "]");
}

void write_traffic(FILE *json) {
  fprintf(json, "\"messages\":%" PRIu64 ",\"bytes\":%" PRIu64 ",\"connections\":%" PRIu64,
          sent_messages, sent_bytes, opened_connections);
  fprintf(json, ",\"largest_direct_bytes\":%" PRIu32, largest_direct_bytes);
  pthread_mutex_lock(&table_lock);
  write_ring_messages(json, "to_next", true);
  write_ring_messages(json, "to_previous", false);
  for (int fd = 0; fd <= highest_fd; fd++) check_framing(connections[fd]);
  fprintf(json, ",\"has_lost_framing\":%s,\"has_doubling_messages\":%s",
          has_lost_framing ? "true" : "false", has_doubling_messages ? "true" : "false");
  pthread_mutex_unlock(&table_lock);
}

/* ---- The wrapped calls ---- */

/* records.py gives impersonated hosts loopback addresses from 127.1.0.0 on. Nobody listens there,
 * and NCCL would retry for minutes. */
static bool is_impersonated(const struct sockaddr *address) {
  uint32_t ip = ntohl(((const struct sockaddr_in *)address)->sin_addr.s_addr);
  return host.is_impersonating && address->sa_family == AF_INET && ip >= 0x7f010000 &&
         ip <= 0x7fffffff;
}

static bool has_connected;

/* NCCL staggers its check-ins to spare the root, and the last of 98,304 ranks sleeps for up to
 * 98 s. The impersonator needs no such care, and a sleep is no part of a rank's CPU time. */
static bool skips_sleep(void) { return host.is_impersonating && is_main_thread() && !has_connected; }

EXPORT int nanosleep(const struct timespec *duration, struct timespec *left) {
  FIND_NEXT(nanosleep);
  return skips_sleep() ? 0 : next(duration, left);
}

EXPORT int usleep(useconds_t duration) {
  FIND_NEXT(usleep);
  return skips_sleep() ? 0 : next(duration);
}

/* A rank's first connection is its check-in. It comes from 127.128.0.0 plus the process id, so the
 * impersonator knows the rank without knowing the layout of the message. */
static void identify_check_in(int fd) {
  if (!host.is_impersonating || __atomic_exchange_n(&has_connected, true, __ATOMIC_RELAXED)) return;
  struct sockaddr_in own = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(0x7f800000 | getpid())};
  bind(fd, (struct sockaddr *)&own, sizeof own);
}

EXPORT int connect(int fd, __CONST_SOCKADDR_ARG any_address, socklen_t size) {
  FIND_NEXT(connect);
  const struct sockaddr *address = any_address.__sockaddr__;
  if (address->sa_family == AF_INET || address->sa_family == AF_INET6) {
    track(fd, true);
    identify_check_in(fd);
    /* The RAS thread dials other hosts too, but the initialization does not wait for it. */
    if (is_impersonated(address) && is_main_thread())
      standin_send("{\"event\":\"dialed-impersonated\"}");
  }
  return next(fd, any_address, size);
}

/* Linux refuses more slots than a process may open files, even if they are unused. NCCL's proxy
 * has one for each rank of the job, and its thread ends on that error. A host of such a job has a
 * higher limit than this machine may have, so only the used slots are passed on. */
static int poll_used_slots(__typeof__(poll) *next, struct pollfd *slots, nfds_t count,
                           int timeout_ms) {
  struct pollfd *used = calloc(count, sizeof *used);
  if (!used) return -1;
  nfds_t used_count = 0;
  for (nfds_t index = 0; index < count; index++)
    if (slots[index].fd >= 0) used[used_count++] = slots[index];
  int ready = next(used, used_count, timeout_ms);
  used_count = 0;
  for (nfds_t index = 0; index < count; index++)
    slots[index].revents = slots[index].fd >= 0 ? used[used_count++].revents : 0;
  free(used);
  return ready;
}

EXPORT int poll(struct pollfd *slots, nfds_t count, int timeout_ms) {
  FIND_NEXT(poll);
  int ready = next(slots, count, timeout_ms);
  if (ready >= 0 || errno != EINVAL || !host.is_impersonating) return ready;
  return poll_used_slots(next, slots, count, timeout_ms);
}

EXPORT int accept(int fd, __SOCKADDR_ARG address, socklen_t *size) {
  FIND_NEXT(accept);
  int accepted = next(fd, address, size);
  wait_if_idle(accepted, fd, POLLIN);
  track(accepted, false);
  return accepted;
}

EXPORT ssize_t send(int fd, const void *data, size_t size, int flags) {
  FIND_NEXT(send);
  ssize_t sent = next(fd, data, size, flags);
  wait_if_idle(sent, fd, POLLOUT);
  struct connection *connection = connection_of(fd);
  if (connection && sent > 0) count_sent(connection, data, sent);
  return sent;
}

EXPORT ssize_t recv(int fd, void *data, size_t size, int flags) {
  FIND_NEXT(recv);
  ssize_t received = next(fd, data, size, flags);
  wait_if_idle(received, fd, POLLIN);
  struct connection *connection = connection_of(fd);
  if (connection && received > 0 && !connection->is_outgoing)
    read_hello(connection, data, received);
  return received;
}

/* Ranks of one host pass descriptors of GPU memory over Unix sockets. */
EXPORT ssize_t recvmsg(int fd, struct msghdr *message, int flags) {
  FIND_NEXT(recvmsg);
  ssize_t received = next(fd, message, flags);
  wait_if_idle(received, fd, POLLIN);
  return received;
}

EXPORT int close(int fd) {
  FIND_NEXT(close);
  struct connection *connection = connection_of(fd);
  if (connection) {
    pthread_mutex_lock(&table_lock);
    for (int index = 0; index < connection->run_count; index++)
      if (connection->runs[index].message_bytes > largest_direct_bytes)
        largest_direct_bytes = connection->runs[index].message_bytes;
    check_framing(connection);
    connections[fd] = NULL;
    pthread_mutex_unlock(&table_lock);
    free(connection);
  }
  return next(fd);
}
