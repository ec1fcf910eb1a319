/* Probes of sockets, poll and clocks, each of which prints what it has observed. They run on Linux
 * as a program of their own, and in a rank of `--real bootstrap` through bootstrap.c. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum { SOON_US = 1000, LATE_US = 1000000, LIMIT_MS = 50, LONG_MS = 5000 };

static struct sockaddr_in listening_at;
static int listener, own, peer;
static pthread_t sender;
static char byte;

static double now_ms(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return time.tv_sec * 1e3 + time.tv_nsec / 1e6;
}

static void say(const char *what, long result) {
  if (result < 0)
    printf("probe: %s: %s\n", what, strerror(errno));
  else
    printf("probe: %s: %ld\n", what, result);
}

static int events_of(int fd, short events, int timeout_ms) {
  struct pollfd entry = {fd, events, 0};
  poll(&entry, 1, timeout_ms);
  return entry.revents;
}

static int pending_error(int fd) {
  int error;
  getsockopt(fd, SOL_SOCKET, SO_ERROR, &error, &(socklen_t){sizeof error});
  errno = error;
  return error ? -1 : 0;
}

static int listen_at(struct sockaddr_in *address) {
  int fd = socket(AF_INET, SOCK_STREAM, 0);
  *address = (struct sockaddr_in){AF_INET, 0, {htonl(INADDR_LOOPBACK)}, {0}};
  bind(fd, (void *)address, sizeof *address);
  listen(fd, 8);
  getsockname(fd, (void *)address, &(socklen_t){sizeof *address});
  return fd;
}

static void reconnect(void) {
  own = socket(AF_INET, SOCK_STREAM, 0);
  connect(own, (void *)&listening_at, sizeof listening_at);
  peer = accept(listener, NULL, NULL);
}

static void *send_after(void *delay_us) {
  usleep((long)delay_us);
  send(peer, "x", 1, 0);
  return NULL;
}

/* ---- Waiting. Each way returns whether the byte came within about LIMIT_MS. ---- */

static bool spin_by_clock(int limit_ms) {
  for (double start = now_ms(); now_ms() - start < limit_ms;)
    if (recv(own, &byte, 1, MSG_DONTWAIT) > 0) return true;
  return false;
}

static bool count_sleeps(int limit_ms) {
  for (int slept = 0; slept < limit_ms; slept += 10, usleep(10000))
    if (recv(own, &byte, 1, MSG_DONTWAIT) > 0) return true;
  return false;
}

static bool poll_once(int limit_ms) { return events_of(own, POLLIN, limit_ms); }

static bool count_polls(int limit_ms) {
  for (int waited = 0; waited < limit_ms; waited += 10)
    if (events_of(own, POLLIN, 10)) return true;
  return false;
}

static bool poll_by_clock(int limit_ms) {
  for (double start = now_ms(); now_ms() - start < limit_ms;)
    if (events_of(own, POLLIN, 0)) return true;
  return false;
}

static bool receive_with_timeout(int limit_ms) {
  struct timeval timeout = {limit_ms / 1000, limit_ms % 1000 * 1000};
  setsockopt(own, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
  return recv(own, &byte, 1, 0) > 0;
}

static void probe_wait(const char *name, bool (*wait)(int), long delay_us, int limit_ms) {
  reconnect();
  double start = now_ms();
  pthread_create(&sender, NULL, send_after, (void *)delay_us);
  bool has_come = wait(limit_ms);
  /* The kernel may end a timeout up to a tick early. */
  bool took_limit = now_ms() - start >= limit_ms - 10;
  printf("probe: %s for %d ms, data after %ld ms: %s, %s\n", name, limit_ms, delay_us / 1000,
         has_come ? "got it" : "timed out", took_limit ? "at the limit" : "before the limit");
  pthread_join(sender, NULL);
}

#define PROBE_WAIT(wait)                     \
  probe_wait(#wait, wait, SOON_US, LONG_MS); \
  probe_wait(#wait, wait, LATE_US, LIMIT_MS)

/* ---- Connecting and closing ---- */

static void probe_connect(void) {
  int fd = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
  struct sockaddr_in local, seen;
  say("non-blocking connect", connect(fd, (void *)&listening_at, sizeof listening_at));
  getsockname(fd, (void *)&local, &(socklen_t){sizeof local});
  say("it has a local port", local.sin_port != 0);
  say("its events", events_of(fd, POLLIN | POLLOUT, LONG_MS));
  say("its error", pending_error(fd));
  say("a second connect", connect(fd, (void *)&listening_at, sizeof listening_at));
  say("a third connect", connect(fd, (void *)&listening_at, sizeof listening_at));
  accept(listener, (void *)&seen, &(socklen_t){sizeof seen});
  say("the listener sees that port", seen.sin_port == local.sin_port);
}

static void probe_refusal(void) {
  struct sockaddr_in nobody;
  close(listen_at(&nobody));
  int fd = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
  say("non-blocking connect to nobody", connect(fd, (void *)&nobody, sizeof nobody));
  say("its events", events_of(fd, POLLOUT, LONG_MS));
  say("its error", pending_error(fd));
  say("its error again", pending_error(fd));
  fd = socket(AF_INET, SOCK_STREAM, 0);
  say("blocking connect to nobody", connect(fd, (void *)&nobody, sizeof nobody));
}

static void report_end(const char *how) {
  say(how, events_of(own, POLLIN | POLLRDHUP, LONG_MS));
  say("recv", recv(own, &byte, 1, 0));
  say("recv again", recv(own, &byte, 1, 0));
  say("send", send(own, "x", 1, MSG_NOSIGNAL));
  say("events", events_of(own, 0, LONG_MS));
  say("send again", send(own, "x", 1, MSG_NOSIGNAL));
}

static void probe_closing(void) {
  reconnect();
  close(peer);
  report_end("events after a close");

  reconnect();
  send(own, "x", 1, 0);
  events_of(peer, POLLIN, LONG_MS);
  close(peer);
  report_end("events after a close with unread data");

  reconnect();
  setsockopt(peer, SOL_SOCKET, SO_LINGER, &(struct linger){1, 0}, sizeof(struct linger));
  send(peer, "x", 1, 0);
  close(peer);
  events_of(own, 0, LONG_MS);
  report_end("events after data and a close without lingering");

  own = socket(AF_INET, SOCK_STREAM, 0);
  connect(own, (void *)&listening_at, sizeof listening_at);
  events_of(listener, POLLIN, LONG_MS);
  close(listener);
  report_end("events after the listener has closed");
}

/* ---- Options ---- */

static long send_until_error(int fd) {
  static char block[1 << 16];
  while (send(fd, block, sizeof block, MSG_NOSIGNAL) > 0) continue;
  return -1;
}

static void probe_options(void) {
  listener = listen_at(&listening_at);
  struct timeval timeout = {0, 20000}, seen; /* a whole number of the kernel's ticks */
  setsockopt(listener, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
  setsockopt(listener, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof timeout);
  setsockopt(listener, SOL_SOCKET, SO_LINGER, &(struct linger){1, 0}, sizeof(struct linger));
  reconnect();
  getsockopt(peer, SOL_SOCKET, SO_RCVTIMEO, &seen, &(socklen_t){sizeof seen});
  say("the inherited timeout", seen.tv_usec);
  say("recv with it", recv(peer, &byte, 1, 0));
  say("send with it", send_until_error(peer));
  reconnect();
  close(peer);
  report_end("events after a close with inherited SO_LINGER");

  listener = listen_at(&listening_at);
  reconnect();
  say("FIONBIO on", ioctl(own, FIONBIO, &(int){1}));
  say("recv", recv(own, &byte, 1, 0));
  say("FIONBIO off", ioctl(own, FIONBIO, &(int){0}));
  say("O_NONBLOCK", fcntl64(own, F_GETFL) & O_NONBLOCK);
  int bytes;
  getsockopt(own, SOL_SOCKET, SO_SNDBUF, &bytes, &(socklen_t){sizeof bytes});
  say("it has a send buffer", bytes > 0);
}

/* ---- Shutting down ---- */

enum { ALL_EVENTS = POLLIN | POLLOUT | POLLRDHUP };

static void probe_shutdown(int how) {
  reconnect();
  send(peer, "x", 1, 0);
  events_of(own, POLLIN, LONG_MS);
  say("direction", how);
  say("shutdown", shutdown(own, how));
  say("recv of older data", recv(own, &byte, 1, 0));
  say("events", events_of(own, ALL_EVENTS, LONG_MS));
  say("send", send(own, "x", 1, MSG_NOSIGNAL));
  say("recv", recv(own, &byte, 1, MSG_DONTWAIT));
  say("the peer's recv", recv(peer, &byte, 1, 0));
  say("the peer's send", send(peer, "x", 1, MSG_NOSIGNAL));
  say("the peer's events", events_of(peer, 0, LIMIT_MS));
  say("recv of newer data", recv(own, &byte, 1, 0));
  say("the peer's shutdown", shutdown(peer, SHUT_WR));
  say("events", events_of(own, 0, LIMIT_MS));
  say("shutdown again", shutdown(own, how));
}

static void probe_shutdown_without_connection(void) {
  own = socket(AF_INET, SOCK_STREAM, 0);
  say("events of a new socket", events_of(own, ALL_EVENTS, LONG_MS));
  say("shutdown in no direction", shutdown(own, 7));
  say("shutdown of a new socket", shutdown(own, SHUT_RDWR));

  say("SHUT_WR of a listener", shutdown(listener, SHUT_WR));
  listen(listener, 0);
  own = socket(AF_INET, SOCK_STREAM, 0);
  say("connect", connect(own, (void *)&listening_at, sizeof listening_at));
  events_of(listener, POLLIN, LONG_MS);
  int fd = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
  say("connect to a full queue", connect(fd, (void *)&listening_at, sizeof listening_at));
  say("shutdown during the handshake", shutdown(fd, SHUT_RDWR));
  say("its error", pending_error(fd));

  say("SHUT_RD of a listener", shutdown(listener, SHUT_RD));
  say("its events", events_of(listener, ALL_EVENTS, LONG_MS));
  report_end("events of its queued client");
  own = socket(AF_INET, SOCK_STREAM, 0);
  say("connect", connect(own, (void *)&listening_at, sizeof listening_at));
}

/* The calls that this interrupts have the same result if it comes before them. */
static void *shut_down_soon(void *fd) {
  usleep(SOON_US);
  shutdown((long)fd, SHUT_RDWR);
  return NULL;
}

#define PROBE_INTERRUPTION(fd, call)                               \
  reconnect();                                                     \
  pthread_create(&sender, NULL, shut_down_soon, (void *)(long)fd); \
  say("shutdown during " #call, call);                             \
  pthread_join(sender, NULL)

static void probe_interruptions(void) {
  listener = listen_at(&listening_at);
  PROBE_INTERRUPTION(own, recv(own, &byte, 1, 0));
  PROBE_INTERRUPTION(own, events_of(own, POLLIN, LONG_MS));
  PROBE_INTERRUPTION(own, send_until_error(own));
  PROBE_INTERRUPTION(listener, accept(listener, NULL, NULL));
}

void probeSockets(void) {
  listener = listen_at(&listening_at);
  probe_wait("poll_once", poll_once, SOON_US, 500);
  PROBE_WAIT(spin_by_clock);
  PROBE_WAIT(count_sleeps);
  PROBE_WAIT(poll_once);
  PROBE_WAIT(count_polls);
  PROBE_WAIT(poll_by_clock);
  PROBE_WAIT(receive_with_timeout);
  probe_connect();
  probe_refusal();
  probe_closing();
  probe_options();
  for (int how = SHUT_RD; how <= SHUT_RDWR; how++) probe_shutdown(how);
  probe_shutdown_without_connection();
  probe_interruptions();
}

#ifdef AS_PROGRAM
int main(void) { probeSockets(); }
#endif
