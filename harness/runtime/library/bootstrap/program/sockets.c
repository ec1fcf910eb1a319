/* Descriptors, addresses, listeners, and closing. No socket here is one of the kernel's. */
#include "program.h"

#include <fcntl.h>
#include <stdarg.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/socket.h>

/* ---- Descriptors ---- */

enum { MAX_DESCRIPTORS = 1 << 30 };

struct socket **descriptors;
static int *unused_descriptors;
static int descriptor_count, unused_count;
static struct socket *unused_sockets;

/* The sockets that are bound to the ports of one host. */
struct host_ports {
  struct socket **bound;
  int count, capacity, last_port;
};

static struct host_ports *hosts;
static int64_t host_count;

void set_up_sockets(void) {
  descriptors = reserve((size_t)MAX_DESCRIPTORS * sizeof *descriptors, PROT_READ | PROT_WRITE);
  unused_descriptors = reserve((size_t)MAX_DESCRIPTORS * sizeof(int), PROT_READ | PROT_WRITE);
  host_count = processes[settings.nranks - 1].host + 1;
  hosts = __real_calloc(host_count, sizeof *hosts);
}

struct socket *socket_of(int fd) {
  unsigned index = fd - FIRST_VIRTUAL_FD;
  if (index < (unsigned)descriptor_count && descriptors[index]) return descriptors[index];
  errno = EBADF;
  return NULL;
}

static void count_descriptor(struct process *process) {
  if (++process->descriptors > process->peak_descriptors)
    process->peak_descriptors = process->descriptors;
}

static bool has_free_descriptor(void) { return self->process->descriptors < settings.nofile; }

static int new_descriptor(struct socket *socket) {
  int index = unused_count ? unused_descriptors[--unused_count] : descriptor_count++;
  descriptors[index] = socket;
  socket->references++;
  struct process *process = self->process;
  count_descriptor(process);
  if (expects_exits && is_rank(process)) {
    process->opened = __real_realloc(process->opened, (process->opened_count + 1) * sizeof index);
    process->opened[process->opened_count++] = index;
  }
  return FIRST_VIRTUAL_FD + index;
}

static struct socket *new_socket(struct process *process, enum socket_kind kind) {
  struct socket *socket = unused_sockets ? unused_sockets : __real_malloc(sizeof *socket);
  if (unused_sockets) unused_sockets = socket->next;
  *socket = (struct socket){.process = process, .kind = kind};
  socket->read_shut_at = socket->write_shut_at = NEVER;
  return socket;
}

int __wrap_socket(int family, int type, UNUSED int protocol) {
  if (!self) end_unsupported("a socket that is opened while the library is loaded");
  if (!has_free_descriptor()) return fail(EMFILE);
  /* Others, such as the proxy's Unix socket, may be opened but not used. */
  bool is_ip = family == AF_INET || family == AF_INET6;
  bool is_tcp = is_ip && (type & ~(SOCK_NONBLOCK | SOCK_CLOEXEC)) == SOCK_STREAM;
  struct socket *socket = new_socket(self->process, is_tcp ? UNCONNECTED : LOCAL);
  socket->is_nonblocking = type & SOCK_NONBLOCK;
  return new_descriptor(socket);
}

/* Files are real. They are only counted, so that a leak of them shows too. */
static int count_file(int fd) {
  if (fd >= 0 && self) count_descriptor(self->process);
  return fd;
}

int __real_open(const char *path, int flags, mode_t mode);
int __real_dup(int fd);
int __real_dup2(int fd, int new_fd);

int __wrap_open(const char *path, int flags, mode_t mode) {
  int fd = __real_open(path, flags, mode);
  if (fd < 0 && errno == EMFILE && self && has_free_descriptor())
    end_run("open-files", "\"size\":0");
  return count_file(fd);
}

int __wrap_dup(int fd) {
  if (!is_virtual(fd)) return count_file(__real_dup(fd));
  struct socket *socket = socket_of(fd);
  return !socket ? -1 : has_free_descriptor() ? new_descriptor(socket) : fail(EMFILE);
}

static void release(struct socket *socket) {
  if (--socket->references == 0) close_socket(socket);
}

/* NCCL replaces a socket in this way before it tries to connect again. */
int __wrap_dup2(int fd, int new_fd) {
  if (!is_virtual(fd) && !is_virtual(new_fd)) return __real_dup2(fd, new_fd);
  struct socket *socket = socket_of(fd), *replaced = socket_of(new_fd);
  if (!socket || !replaced) end_unsupported("dup2 between a socket and another descriptor");
  socket->references++;
  descriptors[new_fd - FIRST_VIRTUAL_FD] = socket;
  release(replaced);
  return new_fd;
}

static void close_descriptor(int index) {
  struct socket *socket = descriptors[index];
  descriptors[index] = NULL;
  unused_descriptors[unused_count++] = index;
  self->process->descriptors--;
  release(socket);
}

void close_all_descriptors(void) {
  for (int number = 0; number < self->process->opened_count; number++) {
    int index = self->process->opened[number];
    if (descriptors[index] && descriptors[index]->process == self->process) close_descriptor(index);
  }
}

int __wrap_close(int fd) {
  if (!is_virtual(fd)) {
    int result = __real_close(fd);
    if (result == 0 && self && self->process->descriptors) self->process->descriptors--;
    return result;
  }
  if (!socket_of(fd)) return -1;
  spend(0, 0);
  close_descriptor(fd - FIRST_VIRTUAL_FD);
  return 0;
}

/* The limit of open files is the cluster's, and is already as high as a process can raise it. */
int __real_getrlimit(int resource, struct rlimit *limit);
int __real_setrlimit(int resource, const struct rlimit *limit);

int __wrap_getrlimit(int resource, struct rlimit *limit) {
  if (resource != RLIMIT_NOFILE) return __real_getrlimit(resource, limit);
  *limit = (struct rlimit){settings.nofile, settings.nofile};
  return 0;
}

int __wrap_setrlimit(int resource, const struct rlimit *limit) {
  return resource == RLIMIT_NOFILE ? 0 : __real_setrlimit(resource, limit);
}

/* ---- Options. Only those that change what a call returns have an effect. ---- */

int __real_fcntl(int fd, int command, long value);

int __wrap_fcntl(int fd, int command, long value) {
  if (!is_virtual(fd)) return __real_fcntl(fd, command, value);
  struct socket *socket = socket_of(fd);
  if (!socket) return -1;
  if (command == F_DUPFD || command == F_DUPFD_CLOEXEC) return __wrap_dup(fd);
  if (command == F_SETFL) socket->is_nonblocking = value & O_NONBLOCK;
  return command == F_GETFL ? O_RDWR | (socket->is_nonblocking ? O_NONBLOCK : 0) : 0;
}

/* With _FILE_OFFSET_BITS=64, the library calls this instead. */
int __wrap_fcntl64(int fd, int command, long value) { return __wrap_fcntl(fd, command, value); }

int __real_ioctl(int fd, unsigned long request, void *value);

int __wrap_ioctl(int fd, unsigned long request, void *value) {
  if (!is_virtual(fd)) return __real_ioctl(fd, request, value);
  struct socket *socket = socket_of(fd);
  if (!socket) return -1;
  if (request == FIONBIO)
    socket->is_nonblocking = *(int *)value;
  else if (request != FIOCLEX && request != FIONCLEX)
    end_unsupported("an ioctl on a socket other than FIONBIO");
  return 0;
}

int __wrap_setsockopt(int fd, int level, int option, const void *value) {
  struct socket *socket = socket_of(fd);
  if (!socket || level != SOL_SOCKET) return socket ? 0 : -1;
  const struct timeval *timeout = value;
  const struct linger *linger = value;
  if (option == SO_RCVTIMEO)
    socket->receive_timeout = timeout->tv_sec * SECOND + timeout->tv_usec * 1000;
  if (option == SO_SNDTIMEO)
    socket->send_timeout = timeout->tv_sec * SECOND + timeout->tv_usec * 1000;
  if (option == SO_LINGER) socket->resets_at_close = linger->l_onoff && !linger->l_linger;
  return 0;
}

int __wrap_getsockopt(int fd, int level, int option, void *value, socklen_t *size) {
  struct socket *socket = socket_of(fd);
  if (!socket) return -1;
  __real_memset(value, 0, *size);
  if (level != SOL_SOCKET) return 0;
  if (option == SO_RCVTIMEO || option == SO_SNDTIMEO) {
    nanos time = option == SO_RCVTIMEO ? socket->receive_timeout : socket->send_timeout;
    struct timeval timeout = {time / SECOND, time % SECOND / 1000};
    memcpy(value, &timeout, smaller(*size, sizeof timeout));
  }
  if (option == SO_RCVBUF || option == SO_SNDBUF)
    memcpy(value, &(int){settings.window_bytes}, smaller(*size, sizeof(int)));
  if (option == SO_ERROR && socket->reset_at <= self->now) {
    memcpy(value, &socket->error, smaller(*size, sizeof socket->error));
    socket->error = 0;
  }
  return 0;
}

/* ---- Addresses. Host h is 10.0.0.1 + h, and any other address means the caller's own host. ----
 */

enum { FIRST_ADDRESS = 0x0a000001, FIRST_FREE_PORT = 32768, LAST_FREE_PORT = 60999 };

int64_t host_at(const struct sockaddr_in *address) {
  uint32_t host = ntohl(address->sin_addr.s_addr) - FIRST_ADDRESS;
  return host < host_count ? (int64_t)host : self->process->host;
}

static struct socket *bound_to(int64_t host, int port) {
  for (int index = 0; index < hosts[host].count; index++)
    if (hosts[host].bound[index]->port == port) return hosts[host].bound[index];
  return NULL;
}

struct socket *listener_at(int64_t host, int port) {
  struct socket *socket = bound_to(host, port);
  return socket && socket->kind == LISTENER ? socket : NULL;
}

int next_free_port(int64_t host) {
  return FIRST_FREE_PORT + hosts[host].last_port++ % (LAST_FREE_PORT - FIRST_FREE_PORT + 1);
}

static int bind_port(struct socket *socket, int port) {
  struct host_ports *ports = &hosts[socket->process->host];
  if (port ? !!bound_to(socket->process->host, port)
           : ports->count > LAST_FREE_PORT - FIRST_FREE_PORT)
    return fail(EADDRINUSE);
  while (!port || bound_to(socket->process->host, port))
    port = next_free_port(socket->process->host);
  if (ports->count == ports->capacity) {
    ports->capacity = 2 * ports->capacity + 16;
    ports->bound = __real_realloc(ports->bound, ports->capacity * sizeof *ports->bound);
  }
  ports->bound[ports->count++] = socket;
  socket->port = port;
  return 0;
}

static void unbind(struct socket *socket) {
  struct host_ports *ports = &hosts[socket->process->host];
  for (int index = 0; index < ports->count; index++)
    if (ports->bound[index] == socket) ports->bound[index] = ports->bound[--ports->count];
}

int __wrap_bind(int fd, const struct sockaddr_in *address) {
  if (address->sin_family == AF_INET6) return fail(EAFNOSUPPORT);
  struct socket *socket = socket_of(fd);
  return !socket ? -1 : socket->kind == LOCAL ? 0 : bind_port(socket, ntohs(address->sin_port));
}

static int write_address(const struct process *process, int port, void *address, socklen_t *size) {
  struct sockaddr_in own = {.sin_family = AF_INET, .sin_port = htons(port)};
  own.sin_addr.s_addr = htonl(FIRST_ADDRESS + process->host);
  memcpy(address, &own, smaller(*size, sizeof own));
  *size = sizeof own;
  return 0;
}

int __wrap_getsockname(int fd, void *address, socklen_t *size) {
  struct socket *socket = socket_of(fd);
  return socket ? write_address(socket->process, socket->port, address, size) : -1;
}

int __wrap_getpeername(int fd, void *address, socklen_t *size) {
  struct socket *socket = socket_of(fd);
  if (!socket || !socket->peer_process) return socket ? fail(ENOTCONN) : -1;
  return write_address(socket->peer_process, socket->peer_port, address, size);
}

/* ---- Listeners ---- */

struct listener {
  struct socket *first, *last; /* not yet accepted */
  int64_t queued, backlog;
  /* The accepting fiber may have run ahead of the events. These are the times of its accepts that
   * still lie in their future, when the connections have not yet left the queue. */
  nanos *accepts;
  size_t first_accept, accept_count, capacity;
};

static void start_listening(struct socket *socket, int backlog) {
  socket->kind = LISTENER;
  socket->read_shut_at = NEVER;
  if (!socket->listener) socket->listener = __real_calloc(1, sizeof *socket->listener);
  socket->listener->backlog = smaller((unsigned)backlog, settings.somaxconn);
}

int __wrap_listen(int fd, int backlog) {
  struct socket *socket = socket_of(fd);
  if (!socket || socket->kind == LOCAL) return socket ? 0 : -1;
  if (!socket->port && bind_port(socket, 0)) return -1;
  spend(0, settings.listen);
  start_listening(socket, backlog);
  return 0;
}

void listen_for_store(void) {
  struct socket *socket = new_socket(store_process(), UNCONNECTED);
  bind_port(socket, STORE_PORT);
  start_listening(socket, -1);
}

/* The kernel takes one more connection than the backlog. */
static bool is_full(struct listener *listener) {
  while (listener->first_accept < listener->accept_count &&
         listener->accepts[listener->first_accept] <= event_time)
    listener->first_accept++;
  if (listener->first_accept == listener->accept_count)
    listener->first_accept = listener->accept_count = 0;
  int64_t not_yet_accepted = listener->accept_count - listener->first_accept;
  return listener->queued + not_yet_accepted > listener->backlog;
}

struct socket *queue_connection(struct socket *listening, nanos established_at) {
  struct listener *listener = listening->listener;
  if (is_full(listener)) return NULL;
  struct socket *socket = new_socket(listening->process, CONNECTED);
  socket->port = listening->port;
  /* Linux copies the listener's options during the handshake, but not O_NONBLOCK. */
  socket->receive_timeout = listening->receive_timeout;
  socket->send_timeout = listening->send_timeout;
  socket->resets_at_close = listening->resets_at_close;
  socket->established_at = established_at;
  *(listener->first ? &listener->last->next : &listener->first) = socket;
  listener->last = socket;
  listener->queued++;
  if (socket->process == store_process()) schedule(established_at, store_accepts, listening);
  wake(listening->reader);
  return socket;
}

nanos connection_time(const struct socket *listening) {
  return listening->listener->first ? listening->listener->first->established_at : NEVER;
}

struct socket *take_connection(struct socket *listening) {
  struct listener *listener = listening->listener;
  struct socket *socket = listener->first;
  if (!socket) return NULL;
  spend(socket->established_at, settings.accept);
  listener->first = socket->next;
  listener->queued--;
  if (listener->accept_count == listener->capacity) {
    listener->capacity = 2 * listener->capacity + 2;
    listener->accepts = __real_realloc(listener->accepts, listener->capacity * sizeof(nanos));
  }
  listener->accepts[listener->accept_count++] = self->now - settings.accept;
  self->process->has_met_rank |= is_rank(socket->peer_process);
  return socket;
}

int __wrap_accept4(int fd, void *address, socklen_t *size, int flags) {
  struct socket *listening = socket_of(fd);
  if (!listening) return -1;
  if (listening->kind == LOCAL) end_unsupported("a connection that is not TCP over IPv4");
  if (listening->kind != LISTENER) return fail(EINVAL);
  if (!has_free_descriptor()) return fail(EMFILE);
  if (!await_readable(listening, !listening->is_nonblocking)) return fail(EAGAIN);
  if (listening->kind != LISTENER) { /* another thread has shut it down */
    self->now = later(self->now, listening->read_shut_at);
    return fail(EINVAL);
  }
  struct socket *socket = take_connection(listening);
  socket->is_nonblocking = flags & SOCK_NONBLOCK;
  if (address) write_address(socket->peer_process, socket->peer_port, address, size);
  return new_descriptor(socket);
}

int __wrap_accept(int fd, void *address, socklen_t *size) {
  return __wrap_accept4(fd, address, size, 0);
}

/* ---- Closing ---- */

void reset_socket(struct socket *socket, nanos time, int error) {
  if (socket->reset_at && socket->reset_at <= time) return;
  bool has_ended_before = socket->closed_at && socket->closed_at < time;
  socket->reset_at = time;
  socket->error = has_ended_before ? EPIPE : error;
  if (!has_ended_before) socket->closed_at = time;
  if (socket->process == store_process()) schedule(time, store_reads, socket);
  wake(socket->reader);
  wake(socket->writer);
}

/* When the peer learns of what the caller does to a socket now. */
static nanos time_at_peer(const struct socket *socket) {
  return later(self->now, self->wire_free_at) + socket->latency + 1;
}

/* Lets the peer read what is under way, and then the end of the stream. */
static void end_stream(struct socket *socket) {
  struct socket *peer = socket->peer;
  if (!peer || peer->closed_at) return;
  peer->closed_at = time_at_peer(socket);
  if (peer->process == store_process()) schedule(peer->closed_at, store_reads, peer);
  wake(peer->reader);
}

static void stop_listening(struct socket *socket) {
  for (struct socket *queued = socket->listener->first, *next; queued; queued = next) {
    next = queued->next;
    queued->resets_at_close = true;
    close_socket(queued);
  }
  __real_free(socket->listener->accepts);
  __real_free(socket->listener);
  socket->listener = NULL;
  socket->kind = UNCONNECTED;
}

/* A connection is over after a reset, or once both ends have ended their streams. */
static bool is_over(const struct socket *socket) {
  if (socket->reset_at && socket->reset_at <= self->now) return true;
  return socket->closed_at && later(socket->closed_at, socket->write_shut_at) <= self->now;
}

static bool is_about_to_run(const struct fiber *fiber) {
  return fiber && fiber != self && fiber->state == READY;
}

int __wrap_shutdown(int fd, int how) {
  struct socket *socket = socket_of(fd);
  if (!socket) return -1;
  if (how != SHUT_RD && how != SHUT_WR && how != SHUT_RDWR) return fail(EINVAL);
  if (socket->kind == UNCONNECTED || is_over(socket)) return fail(ENOTCONN);
  if (socket->kind == CONNECTED && !socket->peer_process) { /* this aborts the handshake */
    how = SHUT_RDWR;
    socket->room_at = self->now;
    reset_socket(socket, self->now, ECONNRESET);
  }
  if (how != SHUT_WR) {
    socket->read_shut_at = earlier(socket->read_shut_at, self->now);
    if (socket->kind == LISTENER) stop_listening(socket);
  }
  if (how != SHUT_RD && socket->kind == CONNECTED) {
    socket->write_shut_at = earlier(socket->write_shut_at, self->now);
    end_stream(socket);
  }
  wake(socket->reader);
  wake(socket->writer);
  /* Other threads must return from their calls on the socket before the caller can free it. */
  if (is_about_to_run(socket->reader) || is_about_to_run(socket->writer)) sleep_until(self->now);
  return 0;
}

/* Linux resets a connection that is closed with unread data, or that gets data afterwards. */
static void disconnect_peer(struct socket *socket) {
  struct socket *peer = socket->peer;
  nanos arrival = data_time(socket);
  if (socket->resets_at_close || arrival <= self->now) {
    reset_socket(peer, time_at_peer(socket), ECONNRESET);
  } else {
    end_stream(socket);
    if (arrival != NEVER)
      reset_socket(peer, later(arrival, peer->closed_at) + socket->latency, EPIPE);
  }
  /* A sender that waits for room goes on waiting until the reset arrives. */
  if (socket->unread >= settings.window_bytes) peer->room_at = peer->reset_at;
  peer->peer = NULL;
}

void close_socket(struct socket *socket) {
  if (socket->port) unbind(socket);
  if (socket->listener) stop_listening(socket);
  if (socket->peer) disconnect_peer(socket);
  discard_unread(socket);
  /* Events may still name a socket of the store. */
  if (socket->process == store_process()) {
    socket->peer = NULL;
    return;
  }
  socket->next = unused_sockets;
  unused_sockets = socket;
}
