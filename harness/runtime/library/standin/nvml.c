/* NVML (libnvidia-ml). It lists the GPUs; their NVLinks reach NCCL through the topology file.
 * The handle of a device is its index plus 1, since NULL is no handle. */
#include "standin.h"

enum { NVML_SUCCESS = 0, NVML_NOT_SUPPORTED = 3, NVML_NOT_FOUND = 6 };

SUCCEEDS(nvmlInit)
SUCCEEDS(nvmlInit_v2)
SUCCEEDS(nvmlShutdown)

EXPORT const char *nvmlErrorString(int error) {
  return error == NVML_NOT_FOUND ? "not found" : "not supported by emucoll's stand-in";
}

EXPORT int nvmlDeviceGetCount_v2(unsigned *devices) {
  COUNT_CALL();
  *devices = host.gpu_count;
  return NVML_SUCCESS;
}

EXPORT int nvmlDeviceGetHandleByIndex(unsigned index, uintptr_t *device) {
  COUNT_CALL();
  *device = index + 1;
  return NVML_SUCCESS;
}

EXPORT int nvmlDeviceGetHandleByPciBusId(const char *bus_id, uintptr_t *device) {
  COUNT_CALL();
  *device = device_with_bus_id(bus_id) + 1;
  return *device ? NVML_SUCCESS : NVML_NOT_FOUND;
}

EXPORT int nvmlDeviceGetIndex(uintptr_t device, unsigned *index) {
  COUNT_CALL();
  *index = device - 1;
  return NVML_SUCCESS;
}

EXPORT int nvmlDeviceGetCudaComputeCapability(UNUSED uintptr_t device, int *major, int *minor) {
  COUNT_CALL();
  *major = host.compute_capability / 10;
  *minor = host.compute_capability % 10;
  return NVML_SUCCESS;
}

EXPORT int nvmlDeviceGetP2PStatus(UNUSED uintptr_t device, UNUSED uintptr_t peer,
                                  UNUSED int capability, int *status) {
  enum { P2P_STATUS_OK = 0 };
  COUNT_CALL();
  *status = P2P_STATUS_OK;
  return NVML_SUCCESS;
}

/* NCCL asks for these, and carries on without an answer. */
#define NOT_SUPPORTED(name)    \
  EXPORT int name(void) {      \
    COUNT_CALL();              \
    return NVML_NOT_SUPPORTED; \
  }

NOT_SUPPORTED(nvmlDeviceGetFieldValues)
NOT_SUPPORTED(nvmlDeviceGetGpuFabricInfoV)
NOT_SUPPORTED(nvmlDeviceGetNvLinkCapability)
