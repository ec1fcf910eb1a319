/* The settings, and what ranks and roots call: `emucoll-bootstrap NAME=VALUE...`.
 *
 * stdin has three 64-bit numbers for each rank: its host, when it starts, and when it crashes. A
 * negative time means never.
 * BOOTSTRAP_INIT and ALL_GATHER are the linker's names of two functions of the library. */
#include "program.h"

#include <inttypes.h>

struct settings settings;
struct process *processes;
int64_t unfinished_ranks, started_ranks, formed_ranks;
bool expects_exits;
static bool lacks_rank; /* because it has crashed, or never starts */

/* ---- The library ---- */

struct unique_id {
  char bytes[128];
};

int cudaSetDevice(int device);
int ncclGetUniqueId(struct unique_id *id);
int ncclCommInitRank(void **communicator, int nranks, struct unique_id id, int rank);
__attribute__((weak)) int ncclCommInitRankScalable(void **communicator, int nranks, int rank,
                                                   int id_count, struct unique_id *ids,
                                                   void *config);

static struct unique_id *ids;
static nanos *start_times;

static NORETURN void finish_rank(void) {
  stop_if_crashed();
  self->process->finished_at = self->now;
  unfinished_ranks--;
  progress++;
  for (;;) suspend(FINISHED);
}

void note_ring_formed(void) {
  if (self->process->formed_at) return;
  self->process->formed_at = later(1, self->now);
  formed_ranks++;
  if (settings.stops_at_ring) finish_rank();
}

/* Ends the calling fiber's rank as a process ends, so that its peers can notice. */
static void end_process(enum state state) {
  close_all_descriptors();
  self->process->crashes_at = -1; /* stops its other threads */
  self->state = state;
  self->wakes_at = NEVER;
  unfinished_ranks--;
  progress++;
}

static void crash_rank(void *argument) {
  struct process *process = argument;
  if (process->fiber->state == FINISHED || process->fiber->state == FAILED) return;
  self = process->fiber;
  self->now = process->crashes_at;
  lacks_rank = true;
  end_process(CRASHED);
}

static void check_result(int result, const char *function) {
  stop_if_crashed();
  /* The question is then which ranks notice it. An application exits on such an error. */
  if (result && lacks_rank && is_rank(self->process)) {
    end_process(FAILED);
    for (;;) suspend(FAILED);
  }
  if (result) end_run("error", "\"code\":%d,\"what\":\"%s\"", result, function);
}

/* Its parameters differ between releases. Six is as many as are passed in registers. */
int real_bootstrap_init(long, long, long, long, long, long) __asm__("__real_" BOOTSTRAP_INIT);
int wrap_bootstrap_init(long, long, long, long, long, long) __asm__("__wrap_" BOOTSTRAP_INIT);

int wrap_bootstrap_init(long a, long b, long c, long d, long e, long f) {
  check_result(real_bootstrap_init(a, b, c, d, e, f), "bootstrapInit");
  check_complete();
  self->process->bootstrapped_at = self->now;
  if (!settings.record_bytes) finish_rank();
  return 0;
}

#ifdef ALL_GATHER
int real_all_gather(void *state, void *records, int size) __asm__("__real_" ALL_GATHER);
int wrap_all_gather(void *state, void *records, int size) __asm__("__wrap_" ALL_GATHER);

/* Only the library knows where its bootstrap's state is. So the rank goes on until its next
 * AllGather, which then gathers the records of --record-bytes instead of its own. */
int wrap_all_gather(void *state, void *records, int size) {
  if (!self->process->bootstrapped_at) return real_all_gather(state, records, size);
  check_result(real_all_gather(state, allocate_records(), settings.record_bytes),
               "bootstrapAllGather");
  check_complete();
  finish_rank();
}
#endif

static void *run_rank(UNUSED void *argument) {
  int rank = number_of(self->process), device = 0;
  if (start_times[rank]) sleep_until(start_times[rank]);
  while (device < rank && processes[rank - device - 1].host == self->process->host) device++;
  cudaSetDevice(device);
  if (rank == 0) self->extra_tries = TRIES_TO_FIND_CLOCK;
  started_ranks++;
  spend(1, 0);
  void *communicator;
  if (settings.roots > 1) {
    int result =
        ncclCommInitRankScalable(&communicator, settings.nranks, rank, settings.roots, ids, NULL);
    check_result(result, "ncclCommInitRankScalable");
  } else {
    check_result(ncclCommInitRank(&communicator, settings.nranks, ids[0], rank),
                 "ncclCommInitRank");
  }
  end_run("not-stopped", "\"code\":0");
}

/* The library starts the root's thread. The ranks start once all ids exist. */
static void *run_root(void *id) {
  static int64_t id_count;
  check_result(ncclGetUniqueId(id), "ncclGetUniqueId");
  if (++id_count == settings.roots)
    for (int64_t rank = 0; rank < settings.nranks; rank++)
      if (start_times[rank] >= 0 && processes[rank].fiber->state == NOT_STARTED)
        make_ready(processes[rank].fiber);
  return NULL;
}

/* ---- The settings ---- */

#define SETTING(name) {#name "=", &settings.name}

static void read_setting(const char *argument) {
  static const struct {
    const char *prefix;
    int64_t *value;
  } numbers[] = {
      SETTING(nranks),
      SETTING(roots),
      SETTING(stops_at_ring),
      SETTING(record_bytes),
      SETTING(surveys),
      SETTING(max_rss_bytes),
      SETTING(spin_s),
      SETTING(events_fd),
      SETTING(rows_fd),
      SETTING(latency),
      SETTING(host_latency),
      SETTING(rack_latency),
      SETTING(handshake_latency),
      SETTING(hosts_per_rack),
      SETTING(send),
      SETTING(receive),
      SETTING(connect),
      SETTING(accept),
      SETTING(listen),
      SETTING(store_read),
      SETTING(byte_femtos),
      SETTING(somaxconn),
      SETTING(window_bytes),
      SETTING(nofile),
      SETTING(syn_give_up),
      SETTING(samples),
  };
  const char *value = strchr(argument, '=') + 1;
  size_t length = value - argument;
  for (size_t index = 0; index < sizeof numbers / sizeof *numbers; index++)
    if (strncmp(argument, numbers[index].prefix, length) == 0) *numbers[index].value = atoll(value);
  if (strncmp(argument, "table=", length) == 0) add_table(value);
  if (strncmp(argument, "syn_retry=", length) == 0 && settings.syn_retry_count < MAX_SYN_RETRIES)
    settings.syn_retries[settings.syn_retry_count++] = atoll(value);
}

static void read_ranks(void) {
  processes = __real_calloc(settings.nranks + settings.roots + 1, sizeof *processes);
  start_times = __real_calloc(settings.nranks, sizeof *start_times);
  for (struct process *process = processes; process <= store_process(); process++)
    process->crashes_at = NEVER;
  for (int64_t rank = 0, numbers[3]; rank < settings.nranks; rank++) {
    if (fread(numbers, sizeof numbers, 1, stdin) != 1) abort();
    processes[rank].host = numbers[0];
    start_times[rank] = numbers[1];
    if (numbers[1] < 0) expects_exits = lacks_rank = true;
    if (numbers[2] < 0) continue;
    expects_exits = true;
    schedule(processes[rank].crashes_at = numbers[2], crash_rank, &processes[rank]);
  }
}

int main(int argc, char **argv) {
  for (int index = 1; index < argc; index++) read_setting(argv[index]);
  set_up_reporting();
  read_ranks();
  set_up_memory();
  set_up_tables();
  set_up_fibers();
  set_up_sockets();
  listen_for_store();

  unfinished_ranks = settings.nranks;
  for (int64_t rank = 0; rank < settings.nranks; rank++)
    processes[rank].fiber = new_fiber(&processes[rank], run_rank, NULL);
  ids = __real_calloc(settings.roots, sizeof *ids);
  for (int64_t root = 0; root < settings.roots; root++) {
    /* As in PyTorch, each root is on the host of the first of its ranks. */
    struct process *process = &processes[settings.nranks + root];
    process->host = processes[root * settings.nranks / settings.roots].host;
    make_ready(process->fiber = new_fiber(process, run_root, &ids[root]));
  }
  start_ticking();
  if (settings.samples) start_sampling();
  run_fibers();
  const char *outcome = lacks_rank ? "rank-crashed" : "finished";
  end_run(unfinished_ranks ? "hang" : outcome, "\"code\":0");
}
