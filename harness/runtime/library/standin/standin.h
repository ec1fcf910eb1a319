/* The stand-in lets an unmodified NCCL initialize on a machine without a GPU.
 *
 * One shared library serves as the CUDA runtime, the CUDA driver, NVML and a network plugin, and
 * wraps a few functions of libc. It answers only documented calls, and needs no vendor header:
 * handles are pointers, enums are ints, and the few structs are declared where they are used.
 * A function may leave out trailing parameters that it ignores, which the C calling convention
 * allows.
 *
 * "Device" memory is host memory, streams and events complete at once, and kernels never run.
 *
 *   runtime.c, driver.c, nvml.c   the three GPU interfaces
 *   memory.c                      the memory behind runtime and driver
 *   net_plugin.c                  NICs that connect and move nothing
 *   sockets.c, clock.c            counting and waiting on sockets; NCCL's own timers
 *   turns.c                       how many ranks compute at a time
 *   host.c                        the emulated host, as emucoll describes it in the environment
 *   events.c                      what a process reports to emucoll
 *   glibc_compat.c                names that an older glibc lacks
 *   rank.c                        not part of the library: the program that calls NCCL
 */
#pragma once
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>

#define EXPORT __attribute__((visibility("default")))
#define UNUSED __attribute__((unused))

/* Declares `next`: the function of libc that the enclosing function, `name`, wraps. */
#define FIND_NEXT(name)          \
  static __typeof__(name) *next; \
  if (!next) next = (__typeof__(name) *)dlsym(RTLD_NEXT, #name)

/* Result codes. The runtime and the driver use the same numbers. */
enum {
  CUDA_SUCCESS = 0,
  CUDA_INVALID_VALUE = 1,
  CUDA_OUT_OF_MEMORY = 2,
  CUDA_INVALID_DEVICE = 101,
  CUDA_NOT_SUPPORTED = 801,
};

/* ---- host.c ---- */

enum { MAX_DEVICES = 128, NAME_BYTES = 64 };

struct host {
  char name[NAME_BYTES];
  int gpu_count, nic_count;
  char gpu_bus_ids[MAX_DEVICES][NAME_BYTES];
  char nic_names[MAX_DEVICES][NAME_BYTES];
  int nic_mbps[MAX_DEVICES];
  int compute_capability; /* 90 for 9.0 */
  int cuda_version;       /* 12080 for 12.8 */
  bool has_multicast;     /* NVLS */
  bool is_impersonating;  /* --real one */
};

extern struct host host;
extern __thread int current_device;

int device_with_bus_id(const char *bus_id); /* -1 if there is none */
int device_attribute(int attribute);
void device_uuid(int device, char uuid[16]);
bool is_main_thread(void);
/* A new value for a handle that nobody dereferences, such as a stream. */
void *new_token(void);

/* ---- events.c ---- */

struct call_count {
  const char *function;
  uint64_t calls;
  struct call_count *next;
};

void count_call(struct call_count *count);

/* Counts a call of the enclosing function. */
#define COUNT_CALL()                                    \
  static struct call_count count = {__func__, 0, NULL}; \
  count_call(&count)

/* Defines a function that has nothing to do without a GPU. */
#define SUCCEEDS(name)    \
  EXPORT int name(void) { \
    COUNT_CALL();         \
    return CUDA_SUCCESS;  \
  }

/* Defines a function whose first parameter receives a new handle. */
#define CREATES_HANDLE(name)       \
  EXPORT int name(void **handle) { \
    COUNT_CALL();                  \
    *handle = new_token();         \
    return CUDA_SUCCESS;           \
  }

/* Defines a function that NCCL imports, but does not need in order to initialize. */
#define NOT_EMULATED(name)                                   \
  EXPORT int name(void) {                                    \
    COUNT_CALL();                                            \
    fprintf(stderr, "emucoll: %s is not emulated\n", #name); \
    return CUDA_NOT_SUPPORTED;                               \
  }

/* Sends one line of JSON to emucoll. events.py declares these events. */
EXPORT void standin_send(const char *format, ...) __attribute__((format(printf, 1, 2)));
/* Replaces the characters that a JSON string cannot hold as they are. */
EXPORT char *standin_plain_text(char *text);
/* Sends what this process has used so far: CPU, memory, traffic and calls. */
EXPORT void standin_send_usage(void);
/* Moves the connection to emucoll away from stdin, and returns its descriptor. */
EXPORT int standin_open_channel(void);

/* ---- sockets.c ---- */

void write_traffic(FILE *json);
/* Whether the calling thread's last socket call found nothing to do. */
EXPORT bool standin_waits_for_socket(void);

/* ---- turns.c ---- */

EXPORT void standin_take_turn(void);
EXPORT void standin_end_turn(void);

/* ---- memory.c ---- */

/* Memory that can be mapped more than once, and by other processes. */
struct allocation {
  int fd;
  int references;
};

struct mapping {
  char *base;
  size_t size;
  struct allocation *allocation; /* NULL for private memory */
  struct mapping *next;
};

/* The bytes of GPU memory that were asked for, including what was freed since. */
extern uint64_t device_bytes;

int map_private(void **pointer, size_t size);
int unmap_private(void *pointer);
void add_mapping(void *base, size_t size, struct allocation *allocation);
/* Copies the mapping that contains `pointer` to `found`, and returns whether there is one. */
bool find_mapping(const void *pointer, struct mapping *found);
bool remove_mapping(const void *pointer, struct mapping *found);
void fill_memory(void *pointer, int value, size_t size);
