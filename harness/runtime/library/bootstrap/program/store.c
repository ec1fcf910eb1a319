/* A TCPStore at MASTER_ADDR, for libraries that form their ring through one, as NCCLX does.
 *
 * emucoll.wire.tcpstore describes the protocol. The store is a process with one CPU, which handles
 * connections and requests in the order of their arrival, by the rules of
 * emucoll.sim.client_events. It has no queues and no barriers. */
#include "program.h"

#include <inttypes.h>
#include <search.h>

enum {
  VALIDATE,
  SET,
  COMPARE_SET,
  GET,
  ADD,
  CHECK,
  WAIT,
  GETNUMKEYS,
  DELETE_KEY,
  APPEND,
  MULTI_GET,
  MULTI_SET,
  CANCEL_WAIT,
  PING,
  OPERATION_COUNT,
};
enum { VALIDATE_MAGIC = 0x3C85F7CE, MAX_STRING_BYTES = 8 << 20, MAX_KEYS = 131072 };
enum { STOP_WAITING = 0, WAIT_CANCELED = 1, ALL_EXIST = 0, SOME_MISSING = 1 };

/* A request has groups of strings, perhaps after their number, and then perhaps an integer. */
static const struct {
  bool is_counted;
  uint8_t strings, integer_bytes;
} LAYOUTS[OPERATION_COUNT] = {
    [VALIDATE] = {false, 0, 4}, [SET] = {false, 2, 0},        [COMPARE_SET] = {false, 3, 0},
    [GET] = {false, 1, 0},      [ADD] = {false, 1, 8},        [CHECK] = {true, 1, 0},
    [WAIT] = {true, 1, 0},      [DELETE_KEY] = {false, 1, 0}, [APPEND] = {false, 2, 0},
    [MULTI_GET] = {true, 1, 0}, [MULTI_SET] = {true, 2, 0},   [PING] = {false, 0, 4},
};

struct text {
  char *bytes;
  size_t size;
};

static void append(struct text *text, const void *bytes, size_t size) {
  text->bytes = __real_realloc(text->bytes, text->size + size + 1);
  if (size) memcpy(text->bytes + text->size, bytes, size);
  text->bytes[text->size += size] = 0;
}

struct client {
  struct socket *socket;
  struct text input;
  bool is_validated, is_being_read, is_closed;
  int64_t missing_keys, wait_number;
};

struct key_waiter {
  struct client *client;
  int64_t wait_number; /* a wait that was cancelled has an older one than its client */
  struct key_waiter *next;
};

struct item {
  struct text key, value;
  bool exists;
  int32_t chain; /* of the request that has written it */
  struct key_waiter *waiters;
};

/* The store needs no stack. This is only its clock. */
static struct fiber server;
static void *items;
static int64_t key_count;

/* ---- Keys ---- */

static int compare_keys(const void *a, const void *b) {
  const struct text *first = a, *second = b;
  if (first->size != second->size) return first->size < second->size ? -1 : 1;
  return first->size ? memcmp(first->bytes, second->bytes, first->size) : 0;
}

static struct item *item_of(struct text key) {
  struct item **found = tfind(&key, &items, compare_keys);
  if (found) {
    server.chain = later(server.chain, (*found)->chain);
    return *found;
  }
  struct item *item = __real_calloc(1, sizeof *item);
  append(&item->key, key.bytes, key.size);
  tsearch(item, &items, compare_keys);
  return item;
}

static void reply(struct client *client, const void *bytes, size_t size) {
  if (client->is_closed) return;
  transmit(client->socket, bytes, size);
  server.process->in_socket_calls += settings.send;
}

static void reply_byte(struct client *client, char byte) { reply(client, &byte, 1); }

static void reply_number(struct client *client, int64_t number) {
  reply(client, &number, sizeof number);
}

static void add_string(struct text *answer, struct text value) {
  append(answer, &value.size, sizeof value.size);
  append(answer, value.bytes, value.size);
}

static void write_value(struct item *item, struct text value, bool keeps_old_value) {
  if (!keeps_old_value) item->value.size = 0;
  append(&item->value, value.bytes, value.size);
  key_count += !item->exists;
  item->exists = true;
  item->chain = server.chain;
  for (struct key_waiter *waiter; (waiter = item->waiters); __real_free(waiter)) {
    item->waiters = waiter->next;
    struct client *client = waiter->client;
    if (waiter->wait_number == client->wait_number && --client->missing_keys == 0)
      reply_byte(client, STOP_WAITING);
  }
}

/* Returns how many of the keys do not exist. A `client` then waits for them. */
static int64_t count_missing(const struct text *keys, size_t count, struct client *client) {
  int64_t missing = 0;
  for (size_t index = 0; index < count; index++) {
    struct item *item = item_of(keys[index]);
    missing += !item->exists;
    if (item->exists || !client) continue;
    struct key_waiter *waiter = __real_malloc(sizeof *waiter);
    *waiter = (struct key_waiter){client, client->wait_number, item->waiters};
    item->waiters = waiter;
  }
  return missing;
}

/* ---- Requests ---- */

static void disconnect(struct client *client) {
  client->is_closed = true;
  store_process()->descriptors--;
  close_socket(client->socket);
}

static void execute(struct client *client, int operation, const struct text *strings, size_t count,
                    int64_t integer) {
  struct item *item = count ? item_of(strings[0]) : NULL;
  struct text answer = {0};
  char digits[24];
  switch (operation) {
  case VALIDATE: client->is_validated = integer == VALIDATE_MAGIC; break;
  case PING: reply(client, &integer, 4); break;
  case SET:
  case APPEND:
  case MULTI_SET:
    for (size_t index = 0; index < count; index += 2)
      write_value(item_of(strings[index]), strings[index + 1], operation == APPEND);
    break;
  case COMPARE_SET:
    if (compare_keys(&item->value, &strings[1]) == 0) write_value(item, strings[2], false);
    add_string(&answer, item->exists ? item->value : strings[1]);
    break;
  case GET:
  case MULTI_GET:
    for (size_t index = 0; index < count; index++)
      add_string(&answer, item_of(strings[index])->value);
    break;
  case ADD:
    integer += item->exists ? strtoll(item->value.bytes, NULL, 10) : 0;
    reply_number(client, integer);
    write_value(item, (struct text){digits, sprintf(digits, "%" PRId64, integer)}, false);
    break;
  case CHECK:
    reply_byte(client, count_missing(strings, count, NULL) ? SOME_MISSING : ALL_EXIST);
    break;
  case WAIT:
    client->missing_keys = count_missing(strings, count, client);
    if (!client->missing_keys) reply_byte(client, STOP_WAITING);
    break;
  case CANCEL_WAIT:
    client->wait_number++;
    reply_byte(client, WAIT_CANCELED);
    break;
  case GETNUMKEYS: reply_number(client, key_count); break;
  case DELETE_KEY:
    reply_number(client, item->exists);
    key_count -= item->exists;
    item->exists = false;
    item->value.size = 0;
    break;
  }
  if (answer.size) reply(client, answer.bytes, answer.size);
  __real_free(answer.bytes);
}

static bool take(struct text *rest, void *value, size_t size) {
  if (rest->size < size) return false;
  if (value) memcpy(value, rest->bytes, size);
  *rest = (struct text){rest->bytes + size, rest->size - size};
  return true;
}

/* Executes the request at the beginning of `input` and removes it, if it is complete. As PyTorch's
 * server does, this refuses a request by closing the connection. */
static bool serve_request(struct client *client, struct text *input) {
  static struct text strings[2 * MAX_KEYS];
  struct text rest = *input;
  uint8_t operation;
  uint64_t groups = 1;
  int64_t integer = 0;
  if (!take(&rest, &operation, 1)) return false;
  if (!client->is_validated && operation != VALIDATE) return disconnect(client), false;
  if (operation >= OPERATION_COUNT) end_unsupported("a queue, a barrier or the list of a TCPStore");
  if (LAYOUTS[operation].is_counted && !take(&rest, &groups, sizeof groups)) return false;
  if (groups > MAX_KEYS) return disconnect(client), false;
  size_t count = groups * LAYOUTS[operation].strings;
  for (struct text *string = strings; string < strings + count; string++) {
    if (!take(&rest, &string->size, sizeof string->size)) return false;
    if (string->size > MAX_STRING_BYTES) return disconnect(client), false;
    string->bytes = rest.bytes;
    if (!take(&rest, NULL, string->size)) return false;
  }
  if (!take(&rest, &integer, LAYOUTS[operation].integer_bytes)) return false;
  *input = rest;
  execute(client, operation, strings, count, integer);
  return true;
}

/* ---- The store's CPU. An accept or a read waits for it, and ends in a later event. ---- */

static bool is_accepting;

static void finish_accept(void *argument) {
  struct socket *socket = argument;
  struct client *client = socket->store_client = __real_calloc(1, sizeof *client);
  client->socket = socket;
  self = &server;
  /* libuv closes the connections for which it has no descriptor. */
  if (++server.process->descriptors > settings.nofile) disconnect(client);
  server.process->peak_descriptors =
      later(server.process->peak_descriptors, server.process->descriptors);
  store_reads(socket);
  is_accepting = false;
  store_accepts(listener_at(server.process->host, STORE_PORT));
}

void store_accepts(void *listening) {
  if (is_accepting || connection_time(listening) > event_time) return;
  is_accepting = true;
  server.process = store_process();
  self = &server;
  struct socket *socket = take_connection(listening);
  server.process->in_socket_calls += settings.accept;
  schedule(server.now, finish_accept, socket);
}

static void finish_read(void *argument) {
  struct client *client = argument;
  struct socket *socket = client->socket;
  self = &server;
  /* A reply depends on its request and its keys, but not on what other clients have asked. */
  server.chain = 0;
  /* A busy store finds several pieces at once, and reads them with one call. */
  for (char bytes[4096]; data_time(socket) <= event_time;)
    append(&client->input, bytes, take_bytes(socket, bytes, sizeof bytes));
  struct text rest = client->input;
  while (!client->is_closed && serve_request(client, &rest)) server.process->requests++;
  if (rest.size) memmove(client->input.bytes, rest.bytes, rest.size);
  client->input.size = rest.size;
  client->is_being_read = false;
  store_reads(socket); /* the stream may have ended meanwhile */
}

void store_reads(void *argument) {
  struct socket *socket = argument;
  struct client *client = socket->store_client;
  self = &server;
  if (!client || client->is_closed || client->is_being_read) return;
  if (data_time(socket) <= event_time) {
    client->is_being_read = true;
    spend(event_time, settings.store_read);
    server.process->in_socket_calls += settings.store_read;
    schedule(server.now, finish_read, client);
  } else if (socket->closed_at && socket->closed_at <= event_time && !socket->first_chunk) {
    disconnect(client);
  }
}
