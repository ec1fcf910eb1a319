/* A NCCL network plugin (version 8 of the interface) with the host's NICs. They can be listed and
 * connected, which is all that an initialization needs, and they move no data.
 *
 * NCCL's own socket transport would work too, but with it NCCL chooses 2 channels instead of 16,
 * and the work that grows with the channels would be an eighth of a real cluster's. */
#include "standin.h"

#include <unistd.h>

enum { NCCL_SUCCESS = 0, NCCL_INTERNAL_ERROR = 3 };
enum { BUSY_US = 2000 };
enum { HOST_POINTERS = 1, CUDA_POINTERS = 2 };

struct nic_properties {
  char *name, *pci_path;
  uint64_t guid;
  int pointer_support, registration_is_global, speed_mbps, port;
  float latency;
  int max_connections, max_grouped_receives, device_type, device_version;
};

static int succeed(void) { return NCCL_SUCCESS; }

static int move_no_data(void) {
  fprintf(stderr, "emucoll: the stand-in's NICs move no data\n");
  return NCCL_INTERNAL_ERROR;
}

/* Without a request, NCCL's proxy takes the NIC for busy and tries again. No kernel runs, so
 * nothing is ever sent. The sleep keeps the proxy from spinning. */
static int stay_busy(UNUSED void *connection, UNUSED int count, UNUSED void **data,
                     UNUSED int *sizes, UNUSED int *tags, UNUSED void **handles, void **request) {
  *request = NULL;
  usleep(BUSY_US);
  return NCCL_SUCCESS;
}

static int count_nics(int *nics) {
  *nics = host.nic_count;
  return NCCL_SUCCESS;
}

/* Without a PCI path, NCCL finds the NIC's place by its name in the topology file. */
static int describe_nic(int nic, struct nic_properties *properties) {
  *properties = (struct nic_properties){
      .name = host.nic_names[nic],
      .guid = nic + 1,
      .pointer_support = HOST_POINTERS | CUDA_POINTERS,
      .speed_mbps = host.nic_mbps[nic],
      .port = 1,
      .max_connections = 131072,
      .max_grouped_receives = 8,
  };
  return NCCL_SUCCESS;
}

static int listen_or_connect(UNUSED int nic, UNUSED void *address, void **connection) {
  *connection = new_token();
  return NCCL_SUCCESS;
}

static int accept_connection(UNUSED void *listener, void **connection) {
  *connection = new_token();
  return NCCL_SUCCESS;
}

static int register_memory(UNUSED void *connection, UNUSED void *data, UNUSED size_t size,
                           UNUSED int type, void **handle) {
  *handle = new_token();
  return NCCL_SUCCESS;
}

/* The members have the names and the order that NCCL's plugin interface gives them. */
EXPORT struct {
  const char *name;
  void *init, *devices, *getProperties, *listen, *connect, *accept;
  void *regMr, *regMrDmaBuf, *deregMr, *isend, *irecv, *iflush, *test;
  void *closeSend, *closeRecv, *closeListen, *getDeviceMr, *irecvConsumed;
} ncclNetPlugin_v8 = {
    .name = "emucoll",
    .init = succeed,
    .devices = count_nics,
    .getProperties = describe_nic,
    .listen = listen_or_connect,
    .connect = listen_or_connect,
    .accept = accept_connection,
    .regMr = register_memory,
    .deregMr = succeed,
    .isend = move_no_data,
    .irecv = stay_busy,
    .iflush = move_no_data,
    .test = move_no_data,
    .closeSend = succeed,
    .closeRecv = succeed,
    .closeListen = succeed,
};
