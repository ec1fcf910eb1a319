/* The emulated host: its name, GPUs and NICs. environment.py sets the variables that are read
 * here, from the same topology that NCCL gets in NCCL_TOPO_FILE. */
#include "standin.h"

#include <stdlib.h>
#include <string.h>
#include <strings.h>
#include <sys/syscall.h>
#include <unistd.h>

struct host host;
__thread int current_device;

static int number_in(const char *variable) {
  const char *value = getenv(variable);
  return value ? atoi(value) : 0;
}

/* Splits a variable at its commas, and returns the number of names. */
static int names_in(const char *variable, char names[MAX_DEVICES][NAME_BYTES]) {
  const char *rest = getenv(variable);
  int count = 0;
  while (rest && *rest && count < MAX_DEVICES) {
    int length = strcspn(rest, ",");
    snprintf(names[count++], NAME_BYTES, "%.*s", length, rest);
    rest += length + (rest[length] == ',');
  }
  return count;
}

__attribute__((constructor)) static void read_host(void) {
  const char *name = getenv("NCCL_HOSTID");
  snprintf(host.name, sizeof host.name, "%s", name ? name : "host");
  host.gpu_count = names_in("EMUCOLL_STANDIN_GPUS", host.gpu_bus_ids);
  host.nic_count = names_in("EMUCOLL_STANDIN_NICS", host.nic_names);
  char speeds[MAX_DEVICES][NAME_BYTES];
  for (int nic = names_in("EMUCOLL_STANDIN_NIC_MBPS", speeds) - 1; nic >= 0; nic--)
    host.nic_mbps[nic] = atoi(speeds[nic]);
  host.compute_capability = number_in("EMUCOLL_STANDIN_SM");
  host.cuda_version = number_in("EMUCOLL_STANDIN_CUDA");
  host.has_multicast = number_in("EMUCOLL_STANDIN_NVLS");
  host.is_impersonating = number_in("EMUCOLL_STANDIN_IMPERSONATING");
}

/* NCCL begins every line of its log with the host's name. */
EXPORT int gethostname(char *name, size_t size) {
  snprintf(name, size, "%s", host.name);
  return 0;
}

int device_with_bus_id(const char *bus_id) {
  /* NVML writes the domain with eight digits, and CUDA with four. */
  size_t length = strlen(bus_id), short_length = strlen("0000:00:00.0");
  if (length > short_length) bus_id += length - short_length;
  for (int device = 0; device < host.gpu_count; device++)
    if (strcasecmp(bus_id, host.gpu_bus_ids[device]) == 0) return device;
  return -1;
}

/* The numbers of cudaDeviceAttr and CUdevice_attribute, which are the same. */
enum {
  MULTIPROCESSOR_COUNT = 16,
  COMPUTE_CAPABILITY_MAJOR = 75,
  COMPUTE_CAPABILITY_MINOR = 76,
  MAX_SHARED_MEMORY_PER_BLOCK_OPTIN = 97,
  VIRTUAL_MEMORY_MANAGEMENT = 102,
  POSIX_FILE_DESCRIPTOR_HANDLES = 103,
  GPU_DIRECT_RDMA_WITH_VMM = 110,
  MEMORY_POOLS = 115,
  GPU_DIRECT_RDMA = 116,
  MULTICAST = 132,
};

/* The values are those of an H100. Features that are not listed are absent. */
int device_attribute(int attribute) {
  switch (attribute) {
  case MULTIPROCESSOR_COUNT: return 132;
  case COMPUTE_CAPABILITY_MAJOR: return host.compute_capability / 10;
  case COMPUTE_CAPABILITY_MINOR: return host.compute_capability % 10;
  case MAX_SHARED_MEMORY_PER_BLOCK_OPTIN: return 232448;
  case VIRTUAL_MEMORY_MANAGEMENT:
  case POSIX_FILE_DESCRIPTOR_HANDLES:
  case GPU_DIRECT_RDMA_WITH_VMM:
  case MEMORY_POOLS:
  case GPU_DIRECT_RDMA: return 1;
  case MULTICAST: return host.has_multicast;
  default: return 0;
  }
}

/* NCCL 2.30 rejects two ranks with one UUID, so it depends on the host, too. */
void device_uuid(int device, char uuid[16]) {
  uint64_t halves[2] = {0, device + 1};
  for (const char *letter = host.name; *letter; letter++)
    halves[0] = halves[0] * 1099511628211ULL + *letter;
  memcpy(uuid, halves, 16);
}

bool is_main_thread(void) {
  static __thread int is_main = -1;
  if (is_main < 0) is_main = getpid() == syscall(SYS_gettid);
  return is_main;
}

void *new_token(void) {
  static uintptr_t last = 0x1000;
  return (void *)__atomic_add_fetch(&last, 16, __ATOMIC_RELAXED);
}
