/* Sending, receiving and polling.
 *
 * What one call sends is a piece, which knows when it arrives. The costs are those of
 * emucoll.sim.channel: the sender's CPU, its network interface, a latency, the receiver's CPU. */
#include "program.h"

#include <poll.h>
#include <sys/socket.h>
#include <sys/uio.h>

/* ---- Pieces, in a list of chunks ---- */

enum { CHUNK_BYTES = 240, MAX_INLINE_BYTES = 96 };
enum storage { INLINE, COPIED, IN_TABLE };

/* The bytes follow the piece. If they are not INLINE, a pointer to them follows. */
struct piece {
  nanos arrival;
  uint32_t size : 30, storage : 2;
  int32_t chain;
};

struct chunk {
  struct chunk *next;
  uint32_t read, written;
  char bytes[CHUNK_BYTES];
};

static struct chunk *unused_chunks;

static size_t footprint(size_t size, enum storage storage) {
  return sizeof(struct piece) + (storage == INLINE ? (size + 7) & ~7ul : sizeof(char *));
}

static struct piece *append_piece(struct socket *to, size_t bytes) {
  struct chunk *chunk = to->last_chunk;
  if (!chunk || chunk->written + bytes > CHUNK_BYTES) {
    chunk = unused_chunks ? unused_chunks : __real_malloc(sizeof *chunk);
    if (unused_chunks) unused_chunks = chunk->next;
    chunk->next = NULL;
    chunk->read = chunk->written = 0;
    *(to->last_chunk ? &to->last_chunk->next : &to->first_chunk) = chunk;
    to->last_chunk = chunk;
  }
  chunk->written += bytes;
  return (struct piece *)(chunk->bytes + chunk->written - bytes);
}

static struct piece *first_piece(const struct socket *socket) {
  return (struct piece *)(socket->first_chunk->bytes + socket->first_chunk->read);
}

static char *bytes_of(struct piece *piece) {
  return piece->storage == INLINE ? (char *)(piece + 1) : *(char **)(piece + 1);
}

static inline void drop_first_piece(struct socket *socket) {
  struct chunk *chunk = socket->first_chunk;
  struct piece *piece = first_piece(socket);
  if (piece->storage == COPIED) __real_free(bytes_of(piece));
  socket->piece_offset = 0;
  chunk->read += footprint(piece->size, piece->storage);
  if (chunk->read < chunk->written) return;
  if (!(socket->first_chunk = chunk->next)) socket->last_chunk = NULL;
  chunk->next = unused_chunks;
  unused_chunks = chunk;
}

void discard_unread(struct socket *socket) {
  while (socket->first_chunk) drop_first_piece(socket);
}

nanos data_time(const struct socket *socket) {
  return socket->first_chunk ? first_piece(socket)->arrival : NEVER;
}

/* Half of NCCL's pieces are lengths, for which a call of memcpy would cost more than the rest. */
static inline void copy(char *to, const char *from, size_t size) {
  if (size == sizeof(int))
    memcpy(to, from, sizeof(int));
  else
    memcpy(to, from, size);
}

/* The peer has closed its end. It may have run ahead, so that the data was there by then. */
static void answer_with_reset(struct socket *socket, nanos arrival) {
  nanos answered_at = later(arrival + socket->latency, socket->closed_at);
  reset_socket(socket, answered_at, ECONNRESET);
}

void transmit(struct socket *socket, const char *data, size_t size) {
  enum storage storage = size <= MAX_INLINE_BYTES ? INLINE : COPIED;
  if (is_in_table(data) && check_sent(data, size)) storage = IN_TABLE;
  struct process *process = self->process;
  spend(socket->room_at, settings.send);
  nanos on_wire = size * settings.byte_femtos / 1000000;
  self->wire_free_at = later(self->wire_free_at, self->now) + on_wire;
  self->time_on_wire += on_wire;
  self->has_just_sent = true;
  process->messages++;
  process->bytes += size;
  struct socket *to = socket->peer;
  nanos arrival = self->wire_free_at + socket->latency;
  if (RARELY(!to)) return answer_with_reset(socket, arrival);
  /* Linux still delivers data after SHUT_RD alone. */
  if (RARELY(to->write_shut_at < arrival && to->read_shut_at < arrival)) {
    reset_socket(to, arrival, ECONNRESET);
    return answer_with_reset(socket, arrival);
  }

  struct piece *piece = append_piece(to, footprint(size, storage));
  *piece = (struct piece){arrival, size, storage, self->chain};
  if (storage == INLINE)
    copy((char *)(piece + 1), data, size);
  else
    *(const char **)(piece + 1) =
        storage == COPIED ? memcpy(__real_malloc(size), data, size) : data;
  to->unread += size;
  if (RARELY(to->process == store_process())) schedule(piece->arrival, store_reads, to);
  wake(to->reader);
}

size_t take_bytes(struct socket *socket, char *data, size_t size) {
  struct piece *piece = first_piece(socket);
  const char *from = bytes_of(piece) + socket->piece_offset;
  size = smaller(size, piece->size - socket->piece_offset);
  if (is_in_table(data))
    receive_into_table(data, from, size, socket->peer_process);
  else
    copy(data, from, size);
  self->chain = later(self->chain, piece->chain + 1);
  self->process->chain = later(self->process->chain, self->chain);
  if (RARELY(socket->unread >= settings.window_bytes) && socket->peer) {
    socket->peer->room_at = self->now;
    wake(socket->peer->writer);
  }
  socket->unread -= size;
  if ((socket->piece_offset += size) == piece->size) drop_first_piece(socket);
  return size;
}

/* ---- The library's calls ---- */

static struct socket *connection_of(int fd) {
  struct socket *socket = socket_of(fd);
  if (!socket || socket->kind == CONNECTED) return socket;
  if (socket->kind == LOCAL) end_unsupported("a connection that is not TCP over IPv4");
  errno = ENOTCONN;
  return NULL;
}

static void note_wait(struct socket *socket, enum wait wait) {
  *(wait == FOR_ROOM ? &socket->writer : &socket->reader) = self;
  bool awaits_connection = socket->kind == LISTENER || !socket->peer_process;
  self->wait = awaits_connection ? FOR_CONNECTION : wait;
  self->awaited = socket->peer_process;
}

static size_t room_of(const struct socket *socket) {
  size_t unread = socket->peer ? socket->peer->unread : 0;
  return settings.window_bytes - smaller(unread, settings.window_bytes);
}

/* These return from when a call can go on, or NEVER if that is not known yet. */
static inline nanos writable_time(const struct socket *socket) {
  return earlier(room_of(socket) ? socket->room_at : NEVER, socket->write_shut_at);
}

static inline nanos end_of_stream_time(const struct socket *socket) {
  return earlier(socket->closed_at ? socket->closed_at : NEVER, socket->read_shut_at);
}

static inline nanos readable_time(const struct socket *socket) {
  if (socket->first_chunk) return first_piece(socket)->arrival;
  if (socket->kind == LISTENER) return connection_time(socket);
  return end_of_stream_time(socket);
}

static inline nanos ready_time(const struct socket *socket, enum wait wait) {
  return wait == FOR_ROOM ? writable_time(socket) : readable_time(socket);
}

static bool block(struct socket *socket, enum wait wait, nanos timeout) {
  nanos deadline = timeout ? self->now + timeout : NEVER;
  while (ready_time(socket, wait) == NEVER) {
    note_wait(socket, wait);
    if (!wait_until(deadline)) return false;
  }
  if (ready_time(socket, wait) <= deadline) return true;
  self->now = deadline;
  return false;
}

static inline bool try_once(struct socket *socket, enum wait wait) {
  if (is_due(ready_time(socket, wait))) return true;
  note_wait(socket, wait);
  note_idle_call(wait == FOR_ROOM ? &socket->writer : &socket->reader, ready_time(socket, wait));
  /* If the caller was suspended, this saves it a round of its loop. */
  return is_due(ready_time(socket, wait));
}

bool await_writable(struct socket *socket, bool may_wait) {
  return may_wait ? block(socket, FOR_ROOM, socket->send_timeout) : try_once(socket, FOR_ROOM);
}

bool await_readable(struct socket *socket, bool may_wait) {
  return may_wait ? block(socket, FOR_DATA, socket->receive_timeout) : try_once(socket, FOR_DATA);
}

static int take_error(struct socket *socket) {
  int error = socket->error ? socket->error : EPIPE;
  socket->error = 0;
  self->now = later(self->now, socket->reset_at);
  return fail(error);
}

ssize_t __wrap_send(int fd, const char *data, size_t size, int flags) {
  struct socket *socket = connection_of(fd);
  if (RARELY(!socket || !size)) return socket ? 0 : -1;
  bool may_wait = !(flags & MSG_DONTWAIT || socket->is_nonblocking);
  size_t sent = 0;
  do {
    if (!await_writable(socket, may_wait)) return sent ? (ssize_t)sent : fail(EAGAIN);
    if (RARELY(socket->reset_at) && socket->reset_at <= later(self->now, socket->room_at))
      return sent ? (ssize_t)sent : take_error(socket);
    if (RARELY(socket->write_shut_at != NEVER)) {
      self->now = later(self->now, socket->write_shut_at);
      return sent ? (ssize_t)sent : fail(EPIPE);
    }
    size_t part = smaller(size - sent, room_of(socket));
    transmit(socket, data + sent, part);
    sent += part;
  } while (sent < size && may_wait);
  return sent;
}

ssize_t __wrap_recv(int fd, char *data, size_t size, int flags) {
  struct socket *socket = connection_of(fd);
  if (RARELY(!socket || !size)) return socket ? 0 : -1;
  if (RARELY(flags & (MSG_PEEK | MSG_OOB))) end_unsupported("recv with MSG_PEEK or MSG_OOB");
  bool may_wait = !(flags & MSG_DONTWAIT || socket->is_nonblocking);
  /* A caller that serves several sockets may have more to send. If it got data now only because its
   * peer has happened to run first, those sends would seem to depend on that data. */
  if (self->has_just_sent && !may_wait && end_of_stream_time(socket) == NEVER) {
    self->has_just_sent = false;
    note_wait(socket, FOR_DATA);
    note_idle_call(&socket->reader, readable_time(socket));
    return fail(EAGAIN);
  }
  if (!await_readable(socket, may_wait)) return fail(EAGAIN);
  if (RARELY(!socket->first_chunk)) {
    self->now = later(self->now, end_of_stream_time(socket));
    return socket->error && socket->error != EPIPE ? take_error(socket) : 0;
  }
  spend(data_time(socket), settings.receive);
  size_t taken = take_bytes(socket, data, size);
  while (may_wait && flags & MSG_WAITALL && taken < size && await_readable(socket, true) &&
         socket->first_chunk) {
    spend(data_time(socket), 0);
    taken += take_bytes(socket, data + taken, size - taken);
  }
  return taken;
}

ssize_t __wrap_write(int fd, const char *data, size_t size) {
  return is_virtual(fd) ? __wrap_send(fd, data, size, 0) : __real_write(fd, data, size);
}

ssize_t __wrap_read(int fd, char *data, size_t size) {
  return is_virtual(fd) ? __wrap_recv(fd, data, size, 0) : __real_read(fd, data, size);
}

ssize_t __wrap_sendmsg(int fd, const struct msghdr *message, int flags) {
  ssize_t total = 0;
  for (size_t index = 0; index < message->msg_iovlen; index++) {
    const struct iovec *part = &message->msg_iov[index];
    ssize_t sent = __wrap_send(fd, part->iov_base, part->iov_len, flags);
    if (sent < 0) return total ? total : -1;
    total += sent;
    if ((size_t)sent < part->iov_len) break;
  }
  return total;
}

/* A read may always return less than was asked for, so one buffer is enough. */
ssize_t __wrap_recvmsg(int fd, struct msghdr *message, int flags) {
  message->msg_controllen = message->msg_flags = 0;
  for (size_t index = 0; index < message->msg_iovlen; index++) {
    const struct iovec *part = &message->msg_iov[index];
    if (part->iov_len) return __wrap_recv(fd, part->iov_base, part->iov_len, flags);
  }
  return 0;
}

ssize_t __real_writev(int fd, const struct iovec *parts, int count);

ssize_t __wrap_writev(int fd, struct iovec *parts, int count) {
  if (!is_virtual(fd)) return __real_writev(fd, parts, count);
  return __wrap_sendmsg(fd, &(struct msghdr){.msg_iov = parts, .msg_iovlen = count}, 0);
}

/* Returns when the first of the awaited things happens, and marks those that have happened. */
static nanos mark_ready(struct pollfd *polled, nfds_t count) {
  nanos first = NEVER;
  for (struct pollfd *entry = polled; entry < polled + count; entry++) {
    entry->revents = 0;
    if (entry->fd < 0) continue;
    struct socket *socket = socket_of(entry->fd);
    if (!socket) end_unsupported("poll on a descriptor that is not an open socket");
    nanos reset_at = socket->reset_at ? socket->reset_at : NEVER;
    nanos hung_up_at = later(end_of_stream_time(socket), socket->write_shut_at);
    short awaited = entry->events;
    if (socket->kind == UNCONNECTED) { /* it is new, or a listener that was shut down */
      hung_up_at = socket->read_shut_at == NEVER ? 0 : socket->read_shut_at;
      awaited &= POLLOUT;
    }
    const struct {
      short event;
      nanos time;
    } happenings[] = {
        {awaited & POLLIN, readable_time(socket)},
        {awaited & POLLOUT, writable_time(socket)},
        {awaited & POLLRDHUP, end_of_stream_time(socket)},
        {POLLHUP, hung_up_at},
        {POLLHUP | (socket->error ? POLLERR : 0), reset_at},
    };
    for (size_t index = 0; index < sizeof happenings / sizeof *happenings; index++) {
      if (happenings[index].event) first = earlier(first, happenings[index].time);
      if (happenings[index].time <= self->now) entry->revents |= happenings[index].event;
    }
    if (entry->events & POLLOUT) note_wait(socket, FOR_ROOM);
    if (entry->events != POLLOUT) note_wait(socket, FOR_DATA);
  }
  return first;
}

int __wrap_poll(struct pollfd *polled, nfds_t count, int timeout_ms) {
  nanos deadline = timeout_ms < 0 ? NEVER : self->now + timeout_ms * MILLISECOND;
  self->has_just_sent = false;
  nanos first = mark_ready(polled, count);
  while (timeout_ms && (first == NEVER || first > deadline) && wait_until(deadline))
    first = mark_ready(polled, count);
  if (timeout_ms ? first > deadline : !is_due(first)) {
    if (count) note_idle_call(polled, first);
    return 0;
  }
  self->now = later(self->now, first);
  mark_ready(polled, count);
  int ready = 0;
  for (nfds_t index = 0; index < count; index++) ready += polled[index].revents != 0;
  return ready;
}

/* The kernel would reject these sockets, and that would look like a fault of the library. */
int __wrap_select(void) { end_unsupported("select"); }
int __wrap_pselect(void) { end_unsupported("pselect"); }
int __wrap_ppoll(void) { end_unsupported("ppoll"); }
int __wrap_epoll_ctl(void) { end_unsupported("epoll"); }
int __wrap_readv(void) { end_unsupported("readv"); }
int __wrap_sendto(void) { end_unsupported("sendto"); }
int __wrap_recvfrom(void) { end_unsupported("recvfrom"); }
int __wrap_sendmmsg(void) { end_unsupported("sendmmsg"); }
int __wrap_recvmmsg(void) { end_unsupported("recvmmsg"); }

/* With _FORTIFY_SOURCE, the library calls these instead. */
ssize_t __wrap___recv_chk(int fd, char *data, size_t size, UNUSED size_t capacity, int flags) {
  return __wrap_recv(fd, data, size, flags);
}

ssize_t __wrap___read_chk(int fd, char *data, size_t size) { return __wrap_read(fd, data, size); }

int __wrap___poll_chk(struct pollfd *polled, nfds_t count, int timeout_ms) {
  return __wrap_poll(polled, count, timeout_ms);
}
