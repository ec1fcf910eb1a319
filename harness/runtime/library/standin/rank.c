/* One real rank, or the root: `emucoll-rank PLACEHOLDERS LIBRARY DEVICE`.
 *
 * It loads NCCL and calls its public API, as emucoll asks on the socket that is its stdin:
 *
 *   id                        ncclGetUniqueId, which starts a root thread
 *   init NRANKS RANK HEX_IDS  ncclCommInitRank, or ncclCommInitRankScalable for several ids
 *   split COLOR KEY           ncclCommSplit of the first communicator
 *   all-reduce, broadcast     enqueue ncclAllReduce or ncclBroadcast on the first communicator
 *   all-to-all NRANKS         enqueue ncclSend and ncclRecv for each of its ranks, as one group
 *   destroy-split             ncclCommDestroy of the latest split
 *   usage                     report CPU, memory, traffic and calls so far
 *
 * Each request is answered by an event. stdout and stderr are the rank's log. The process ends
 * with the socket, and not earlier, because its peers may still need its proxy thread. */
#include "standin.h"

#include <execinfo.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <time.h>
#include <unistd.h>

enum { UNIQUE_ID_BYTES = 128, MAX_FRAMES = 32 };
enum { ELEMENTS = 1024, NCCL_FLOAT = 7, NCCL_SUM = 0, ROOT_RANK = 0 };

struct unique_id {
  unsigned char bytes[UNIQUE_ID_BYTES];
};

int cudaSetDevice(int device);
int cudaMalloc(void **pointer, size_t size);

static void *world; /* the first communicator */
static void *latest_split;

static void fail_to_load(const char *reason) {
  char text[1024];
  snprintf(text, sizeof text, "%s", reason);
  standin_send("{\"event\":\"load-failed\",\"reason\":\"%s\"}", standin_plain_text(text));
  _exit(1);
}

/* A preloaded object's function comes first, as it would in a program that links NCCL. */
static void *nccl_function(const char *name) {
  void *function = dlsym(RTLD_DEFAULT, name);
  if (!function) fail_to_load(dlerror());
  return function;
}

/* CLOCK_MONOTONIC may be this thread's CPU time; see clock.c. */
static double now_s(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC_RAW, &time);
  return time.tv_sec + time.tv_nsec * 1e-9;
}

static void send_unique_id(void) {
  int (*get_unique_id)(struct unique_id *) = nccl_function("ncclGetUniqueId");
  struct unique_id id = {0};
  int result = get_unique_id(&id);
  char hex[2 * UNIQUE_ID_BYTES + 1];
  for (int index = 0; index < UNIQUE_ID_BYTES; index++)
    sprintf(hex + 2 * index, "%02x", id.bytes[index]);
  standin_send("{\"event\":\"returned\",\"result\":%d,\"unique_id\":\"%s\"}", result, hex);
}

static int init(int nranks, int rank, const char *hex) {
  int id_count = strlen(hex) / (2 * UNIQUE_ID_BYTES), result;
  struct unique_id ids[id_count];
  for (int index = 0; index < id_count * UNIQUE_ID_BYTES; index++)
    sscanf((char[]){hex[2 * index], hex[2 * index + 1], 0}, "%hhx", (unsigned char *)ids + index);
  void *communicator = NULL;
  if (id_count == 1) {
    int (*init_rank)(void **, int, struct unique_id, int) = nccl_function("ncclCommInitRank");
    result = init_rank(&communicator, nranks, ids[0], rank);
  } else {
    int (*init_rank)(void **, int, int, int, struct unique_id *, void *) =
        nccl_function("ncclCommInitRankScalable");
    result = init_rank(&communicator, nranks, rank, id_count, ids, NULL);
  }
  if (!world) world = communicator;
  return result;
}

static int split(int color, int key) {
  int (*split_communicator)(void *, int, int, void **, void *) = nccl_function("ncclCommSplit");
  return split_communicator(world, color, key, &latest_split, NULL);
}

static int destroy_split(void) {
  int (*destroy)(void *) = nccl_function("ncclCommDestroy");
  return destroy(latest_split);
}

static void *gpu_buffer(void) {
  static void *buffer;
  if (!buffer && cudaMalloc(&buffer, ELEMENTS * sizeof(float)) != CUDA_SUCCESS) abort();
  return buffer;
}

/* NCCL connects the peers, counts the operation and launches a kernel, which never runs. Both
 * functions have the same parameters, the fifth being the reduction or the root. */
static int enqueue(const char *function, int reduction_or_root) {
  int (*collective)(void *, void *, size_t, int, int, void *, void *) = nccl_function(function);
  void *buffer = gpu_buffer();
  return collective(buffer, buffer, ELEMENTS, NCCL_FLOAT, reduction_or_root, world, NULL);
}

static int enqueue_all_to_all(int nranks) {
  int (*group_start)(void) = nccl_function("ncclGroupStart");
  int (*group_end)(void) = nccl_function("ncclGroupEnd");
  int (*send)(void *, size_t, int, int, void *, void *) = nccl_function("ncclSend");
  int (*receive)(void *, size_t, int, int, void *, void *) = nccl_function("ncclRecv");
  int result = group_start();
  for (int peer = 0; peer < nranks && !result; peer++) {
    result = send(gpu_buffer(), ELEMENTS, NCCL_FLOAT, peer, world, NULL);
    if (!result) result = receive(gpu_buffer(), ELEMENTS, NCCL_FLOAT, peer, world, NULL);
  }
  return result ? result : group_end();
}

static void call_nccl(const char *request) {
  double began_s = now_s();
  int first, second, ids_at, result;
  standin_take_turn();
  if (sscanf(request, "init %d %d %n", &first, &second, &ids_at) == 2)
    result = init(first, second, request + ids_at);
  else if (sscanf(request, "split %d %d", &first, &second) == 2)
    result = split(first, second);
  else if (strcmp(request, "all-reduce\n") == 0)
    result = enqueue("ncclAllReduce", NCCL_SUM);
  else if (strcmp(request, "broadcast\n") == 0)
    result = enqueue("ncclBroadcast", ROOT_RANK);
  else if (sscanf(request, "all-to-all %d", &first) == 1)
    result = enqueue_all_to_all(first);
  else if (strcmp(request, "destroy-split\n") == 0)
    result = destroy_split();
  else
    abort();
  standin_end_turn();
  standin_send("{\"event\":\"returned\",\"result\":%d,\"seconds\":%.6f}", result,
               now_s() - began_s);
}

/* Writes the calling thread's stack to the log. stacks.py turns its offsets into names. */
static void log_stack(void) {
  static const char heading[] = "emucoll: stack, innermost call first:\n";
  void *frames[MAX_FRAMES];
  int depth = backtrace(frames, MAX_FRAMES);
  if (write(STDERR_FILENO, heading, sizeof heading - 1) > 0)
    backtrace_symbols_fd(frames, depth, STDERR_FILENO);
}

/* emucoll sends SIGUSR1 to a rank that seems to hang, or SIGUSR2 if its log must stay NCCL's own. */
static void report_state(int number) {
  if (number == SIGUSR1) log_stack();
  standin_send("{\"event\":\"state\",\"waits_for_socket\":%s}",
               standin_waits_for_socket() ? "true" : "false");
}

static void report_crash(int number) {
  log_stack();
  raise(number); /* SA_RESETHAND has restored the default, which ends the process */
}

static void set_up_signals(void) {
  /* The first backtrace loads libgcc, which a signal handler must not do. */
  void *frame;
  backtrace(&frame, 1);
  struct sigaction on_question = {.sa_handler = report_state, .sa_flags = SA_RESTART};
  sigaction(SIGUSR1, &on_question, NULL);
  sigaction(SIGUSR2, &on_question, NULL);
  struct sigaction on_crash = {.sa_handler = report_crash, .sa_flags = SA_RESETHAND | SA_NODEFER};
  const int crashes[] = {SIGSEGV, SIGBUS, SIGABRT, SIGFPE, SIGILL};
  for (size_t index = 0; index < sizeof crashes / sizeof *crashes; index++)
    sigaction(crashes[index], &on_crash, NULL);
  /* A crash leaves no core file, and no rank outlives emucoll. */
  setrlimit(RLIMIT_CORE, &(struct rlimit){0, 0});
  prctl(PR_SET_PDEATHSIG, SIGKILL);
}

int main(int argc, char **argv) {
  if (argc != 4) {
    fprintf(stderr, "usage: emucoll-rank PLACEHOLDERS LIBRARY DEVICE\n");
    return 2;
  }
  FILE *requests = fdopen(standin_open_channel(), "r");
  setvbuf(stdout, NULL, _IOLBF, 0); /* the log must be complete when the process is killed */
  set_up_signals();
  cudaSetDevice(atoi(argv[3]));

  for (int index = 1; index <= 2; index++)
    if (!dlopen(argv[index], RTLD_NOW | RTLD_GLOBAL)) fail_to_load(dlerror());
  int version = 0, (*get_version)(int *) = nccl_function("ncclGetVersion");
  get_version(&version);
  standin_send("{\"event\":\"loaded\",\"version\":%d}", version);

  char *request = NULL;
  for (size_t capacity = 0; getline(&request, &capacity, requests) > 0;) {
    if (strcmp(request, "id\n") == 0)
      send_unique_id();
    else if (strcmp(request, "usage\n") == 0)
      standin_send_usage();
    else
      call_nccl(request);
  }
  _exit(0); /* NCCL's threads still run, so no destructor may */
}
