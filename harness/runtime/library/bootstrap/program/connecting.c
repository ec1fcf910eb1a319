/* The handshake, with the rules and costs of emucoll.sim.network: a connection takes a round trip,
 * and a listener whose queue is full drops the request, which is repeated at the times of Linux.
 *
 * The handshake consists of events, so it goes on while the caller does something else. Until its
 * outcome is known, the socket is a connection that has neither data nor room. */
#include "program.h"

struct attempt {
  struct socket *socket; /* which the attempt holds a reference to */
  int64_t host;
  nanos began, one_way;
  int retries;
};

static nanos latency_between(int64_t host, int64_t other) {
  if (host == other) return settings.host_latency;
  bool shares_rack = host / settings.hosts_per_rack == other / settings.hosts_per_rack;
  return shares_rack ? settings.rack_latency : settings.latency;
}

static void join(struct socket *socket, struct socket *other) {
  socket->peer = other;
  other->peer = socket;
  socket->peer_process = other->process;
  other->peer_process = socket->process;
  other->peer_port = socket->port;
  socket->latency = other->latency = latency_between(socket->process->host, other->process->host);
  socket->process->connections++;
  if (!is_rank(other->process)) return;
  socket->process->has_met_rank = true;
  if (!socket->process->neighbour) socket->process->neighbour = other->process;
}

static void end_attempt(struct attempt *attempt, nanos time, int error) {
  struct socket *socket = attempt->socket;
  __real_free(attempt);
  socket->room_at = time;
  if (error) reset_socket(socket, time, error);
  wake(socket->writer);
  if (--socket->references == 0) close_socket(socket);
}

static void request_arrives(void *argument) {
  struct attempt *attempt = argument;
  struct socket *socket = attempt->socket;
  struct socket *listening = listener_at(attempt->host, socket->peer_port);
  nanos answered_at = event_time + attempt->one_way;
  bool is_abandoned = socket->references == 1 || socket->write_shut_at != NEVER;
  progress++;
  if (!listening || is_abandoned) return end_attempt(attempt, answered_at, ECONNREFUSED);
  struct socket *other = queue_connection(listening, answered_at + attempt->one_way);
  if (other) {
    join(socket, other);
    return end_attempt(attempt, answered_at, 0);
  }
  listening->process->dropped_syns++;
  if (attempt->retries == settings.syn_retry_count)
    return end_attempt(attempt, attempt->began + settings.syn_give_up, ETIMEDOUT);
  nanos sent_at = attempt->began + settings.syn_retries[attempt->retries++];
  schedule(sent_at + attempt->one_way, request_arrives, attempt);
}

static void begin_attempt(struct socket *socket, const struct sockaddr_in *address) {
  spend(0, settings.connect);
  if (!self->process->first_connect_at) self->process->first_connect_at = self->now;
  struct attempt *attempt = __real_malloc(sizeof *attempt);
  *attempt = (struct attempt){socket, host_at(address), self->now, settings.handshake_latency, 0};
  if (attempt->one_way < 0) attempt->one_way = latency_between(self->process->host, attempt->host);
  self->process->in_socket_calls += 2 * attempt->one_way;
  socket->kind = CONNECTED;
  socket->is_connecting = true;
  socket->room_at = NEVER;
  socket->references++;
  socket->peer_port = ntohs(address->sin_port);
  if (!socket->port) socket->port = next_free_port(self->process->host);
  schedule(self->now + attempt->one_way, request_arrives, attempt);
}

/* The clients of a TCPStore prefer an IPv6 socket, and reach an IPv4 host as ::ffff:a.b.c.d. */
static bool read_ipv4_address(const struct sockaddr *given, struct sockaddr_in *address) {
  if (given->sa_family == AF_INET) {
    memcpy(address, given, sizeof *address);
    return true;
  }
  const struct sockaddr_in6 *ipv6 = (const void *)given;
  if (given->sa_family != AF_INET6 || !IN6_IS_ADDR_V4MAPPED(&ipv6->sin6_addr)) return false;
  *address = (struct sockaddr_in){.sin_family = AF_INET, .sin_port = ipv6->sin6_port};
  address->sin_addr.s_addr = ipv6->sin6_addr.s6_addr32[3];
  return true;
}

int __wrap_connect(int fd, const struct sockaddr *given) {
  struct socket *socket = socket_of(fd);
  if (!socket) return -1;
  if (socket->kind == LOCAL) end_unsupported("a connection that is not TCP over IPv4");
  bool is_new = socket->kind == UNCONNECTED;
  if (!is_new && !socket->is_connecting) return fail(EISCONN);
  struct sockaddr_in address;
  if (!read_ipv4_address(given, &address)) return fail(EAFNOSUPPORT);
  if (is_new && socket->read_shut_at != NEVER) end_unsupported("connect after shutdown");
  if (is_new) begin_attempt(socket, &address);
  if (is_new && socket->is_nonblocking) return fail(EINPROGRESS);
  if (!await_writable(socket, !socket->is_nonblocking))
    return fail(is_new ? EINPROGRESS : EALREADY);
  spend(socket->room_at, 0);
  socket->is_connecting = false;
  if (socket->peer_process) return 0;
  int error = socket->error ? socket->error : ECONNABORTED;
  socket->kind = UNCONNECTED;
  socket->error = socket->reset_at = socket->closed_at = 0;
  return fail(error);
}
