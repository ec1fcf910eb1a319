/* The CUDA runtime API (libcudart), versions 12 and 13. */
#include "standin.h"

#include <string.h>

/* ---- The hooks that nvcc's generated code calls. No kernel is ever loaded. ---- */

EXPORT void *__cudaRegisterFatBinary(void) {
  static void *module;
  return &module;
}

SUCCEEDS(__cudaRegisterFatBinaryEnd)
SUCCEEDS(__cudaUnregisterFatBinary)
SUCCEEDS(__cudaRegisterFunction)
SUCCEEDS(__cudaRegisterVar)
SUCCEEDS(__cudaRegisterManagedVar)
SUCCEEDS(__cudaInitModule)
SUCCEEDS(__cudaPushCallConfiguration)
SUCCEEDS(__cudaPopCallConfiguration)
SUCCEEDS(__cudaLaunchKernel)
CREATES_HANDLE(__cudaGetKernel)

/* ---- Versions and errors ---- */

EXPORT int cudaDriverGetVersion(int *version) {
  COUNT_CALL();
  *version = host.cuda_version;
  return CUDA_SUCCESS;
}

EXPORT int cudaRuntimeGetVersion(int *version) {
  COUNT_CALL();
  *version = host.cuda_version;
  return CUDA_SUCCESS;
}

EXPORT const char *cudaGetErrorString(int error) {
  switch (error) {
  case CUDA_SUCCESS: return "no error";
  case CUDA_OUT_OF_MEMORY: return "out of memory";
  case CUDA_INVALID_DEVICE: return "invalid device ordinal";
  case CUDA_NOT_SUPPORTED: return "not supported by emucoll's stand-in";
  default: return "invalid argument";
  }
}

EXPORT const char *cudaGetErrorName(int error) { return cudaGetErrorString(error); }

SUCCEEDS(cudaGetLastError)
SUCCEEDS(cudaPeekAtLastError)

/* NCCL gets the functions of the driver from the runtime. They are in driver.c. */
static int find_driver_function(const char *name, void **function, int *status) {
  enum { FOUND = 0, SYMBOL_NOT_FOUND = 1 };
  Dl_info this_library;
  dladdr((void *)find_driver_function, &this_library);
  *function = dlsym(dlopen(this_library.dli_fname, RTLD_NOW | RTLD_NOLOAD), name);
  if (status) *status = *function ? FOUND : SYMBOL_NOT_FOUND;
  return CUDA_SUCCESS;
}

EXPORT int cudaGetDriverEntryPoint(const char *name, void **function, UNUSED uint64_t flags,
                                   int *status) {
  COUNT_CALL();
  return find_driver_function(name, function, status);
}

EXPORT int cudaGetDriverEntryPointByVersion(const char *name, void **function,
                                            UNUSED unsigned version, UNUSED uint64_t flags,
                                            int *status) {
  COUNT_CALL();
  return find_driver_function(name, function, status);
}

/* ---- Devices ---- */

EXPORT int cudaGetDeviceCount(int *devices) {
  COUNT_CALL();
  *devices = host.gpu_count;
  return CUDA_SUCCESS;
}

EXPORT int cudaGetDevice(int *device) {
  COUNT_CALL();
  *device = current_device;
  return CUDA_SUCCESS;
}

EXPORT int cudaSetDevice(int device) {
  COUNT_CALL();
  if (device < 0 || device >= host.gpu_count) return CUDA_INVALID_DEVICE;
  current_device = device;
  return CUDA_SUCCESS;
}

EXPORT int cudaDeviceGetPCIBusId(char *bus_id, int size, int device) {
  COUNT_CALL();
  if (device < 0 || device >= host.gpu_count) return CUDA_INVALID_DEVICE;
  snprintf(bus_id, size, "%s", host.gpu_bus_ids[device]);
  return CUDA_SUCCESS;
}

EXPORT int cudaDeviceGetByPCIBusId(int *device, const char *bus_id) {
  COUNT_CALL();
  *device = device_with_bus_id(bus_id);
  return *device < 0 ? CUDA_INVALID_DEVICE : CUDA_SUCCESS;
}

EXPORT int cudaDeviceGetAttribute(int *value, int attribute) {
  COUNT_CALL();
  *value = device_attribute(attribute);
  return CUDA_SUCCESS;
}

EXPORT int cudaDeviceCanAccessPeer(int *can_access) {
  COUNT_CALL();
  *can_access = 1;
  return CUDA_SUCCESS;
}

/* The beginning of cudaDeviceProp, which is the same in all versions. */
struct device_properties {
  char name[256];
  char uuid[16];
  char luid[8];
  unsigned luid_device_node_mask;
  size_t total_global_memory;
};

static int describe_device(struct device_properties *properties, size_t size, int device) {
  memset(properties, 0, size);
  strcpy(properties->name, "emucoll stand-in");
  device_uuid(device, properties->uuid);
  properties->total_global_memory = (size_t)80 << 30;
  return CUDA_SUCCESS;
}

/* CUDA 12 has this name, and a struct of 1,032 bytes. */
EXPORT int cudaGetDeviceProperties_v2(struct device_properties *properties, int device) {
  COUNT_CALL();
  return describe_device(properties, 1032, device);
}

/* CUDA 11 and 13 have this name. Only the size of the smaller struct, that of 11, is written. */
EXPORT int cudaGetDeviceProperties(struct device_properties *properties, int device) {
  COUNT_CALL();
  return describe_device(properties, 728, device);
}

SUCCEEDS(cudaDeviceEnablePeerAccess)
SUCCEEDS(cudaDeviceDisablePeerAccess)
SUCCEEDS(cudaDeviceSetLimit)
SUCCEEDS(cudaDeviceSynchronize)

/* ---- Kernels ---- */

/* cudaFuncAttributes begins with the bytes of shared, constant and local memory. */
EXPORT int cudaFuncGetAttributes(size_t memory_sizes[3]) {
  COUNT_CALL();
  memset(memory_sizes, 0, 3 * sizeof(size_t));
  return CUDA_SUCCESS;
}

EXPORT int cudaGetFuncBySymbol(void **function, void *symbol) {
  COUNT_CALL();
  *function = symbol;
  return CUDA_SUCCESS;
}

EXPORT int cudaLaunchHostFunc(UNUSED void *stream, void (*function)(void *), void *argument) {
  COUNT_CALL();
  function(argument);
  return CUDA_SUCCESS;
}

SUCCEEDS(cudaFuncSetAttribute)
SUCCEEDS(cudaLaunchKernel)
SUCCEEDS(cudaLaunchKernelExC)

/* ---- Streams and events, which complete at once ---- */

CREATES_HANDLE(cudaStreamCreate)
CREATES_HANDLE(cudaStreamCreateWithFlags)
CREATES_HANDLE(cudaStreamCreateWithPriority)
SUCCEEDS(cudaStreamDestroy)
SUCCEEDS(cudaStreamQuery)
SUCCEEDS(cudaStreamSynchronize)
SUCCEEDS(cudaStreamWaitEvent)
CREATES_HANDLE(cudaEventCreate)
CREATES_HANDLE(cudaEventCreateWithFlags)
SUCCEEDS(cudaEventDestroy)
SUCCEEDS(cudaEventQuery)
SUCCEEDS(cudaEventRecord)
SUCCEEDS(cudaEventSynchronize)

EXPORT int cudaStreamGetId(void *stream, uint64_t *id) {
  COUNT_CALL();
  *id = (uintptr_t)stream;
  return CUDA_SUCCESS;
}

/* ---- Graphs: no stream is ever captured ---- */

#define NEVER_CAPTURING(name)                         \
  EXPORT int name(UNUSED void *stream, int *status) { \
    COUNT_CALL();                                     \
    *status = 0;                                      \
    return CUDA_SUCCESS;                              \
  }

NEVER_CAPTURING(cudaStreamIsCapturing)
NEVER_CAPTURING(cudaStreamGetCaptureInfo)
NEVER_CAPTURING(cudaStreamGetCaptureInfo_v2)
NEVER_CAPTURING(cudaStreamGetCaptureInfo_v3)
SUCCEEDS(cudaThreadExchangeStreamCaptureMode)
NOT_EMULATED(cudaGraphAddDependencies)
NOT_EMULATED(cudaGraphAddDependencies_v2)
NOT_EMULATED(cudaGraphAddEventRecordNode)
NOT_EMULATED(cudaGraphAddEventWaitNode)
NOT_EMULATED(cudaGraphAddHostNode)
NOT_EMULATED(cudaGraphAddKernelNode)
NOT_EMULATED(cudaGraphRetainUserObject)
NOT_EMULATED(cudaStreamUpdateCaptureDependencies)
NOT_EMULATED(cudaStreamUpdateCaptureDependencies_v2)
NOT_EMULATED(cudaUserObjectCreate)

/* ---- Memory ---- */

#define ALLOCATES_ON_DEVICE(name)                              \
  EXPORT int name(void **pointer, size_t size) {               \
    COUNT_CALL();                                              \
    __atomic_add_fetch(&device_bytes, size, __ATOMIC_RELAXED); \
    return map_private(pointer, size);                         \
  }

#define FREES(name)                \
  EXPORT int name(void *pointer) { \
    COUNT_CALL();                  \
    return unmap_private(pointer); \
  }

#define FILLS(name)                                        \
  EXPORT int name(void *pointer, int value, size_t size) { \
    COUNT_CALL();                                          \
    fill_memory(pointer, value, size);                     \
    return CUDA_SUCCESS;                                   \
  }

#define COPIES(name)                                                    \
  EXPORT int name(void *destination, const void *source, size_t size) { \
    COUNT_CALL();                                                       \
    memmove(destination, source, size);                                 \
    return CUDA_SUCCESS;                                                \
  }

ALLOCATES_ON_DEVICE(cudaMalloc)
ALLOCATES_ON_DEVICE(cudaMallocAsync)
ALLOCATES_ON_DEVICE(cudaMallocFromPoolAsync)
FREES(cudaFree)
FREES(cudaFreeAsync)
FREES(cudaFreeHost)
FILLS(cudaMemset)
FILLS(cudaMemsetAsync)
COPIES(cudaMemcpy)
COPIES(cudaMemcpyAsync)
NOT_EMULATED(cudaMemcpyBatchAsync)
CREATES_HANDLE(cudaMemPoolCreate)
SUCCEEDS(cudaMemPoolDestroy)
SUCCEEDS(cudaMemPoolSetAttribute)
SUCCEEDS(cudaHostRegister)
SUCCEEDS(cudaHostUnregister)

EXPORT int cudaHostAlloc(void **pointer, size_t size) {
  COUNT_CALL();
  return map_private(pointer, size);
}

EXPORT int cudaHostGetDevicePointer(void **on_device, void *on_host) {
  COUNT_CALL();
  *on_device = on_host;
  return CUDA_SUCCESS;
}

struct pointer_attributes {
  int type, device;
  void *on_device, *on_host;
};

EXPORT int cudaPointerGetAttributes(struct pointer_attributes *attributes, void *pointer) {
  enum { DEVICE_MEMORY = 2 };
  COUNT_CALL();
  *attributes = (struct pointer_attributes){DEVICE_MEMORY, current_device, pointer, NULL};
  return CUDA_SUCCESS;
}

/* Without cuMem, NCCL shares memory through these handles. The peer gets private memory of the
 * same size, since no kernel will read what the owner writes. */
struct ipc_handle {
  size_t size;
  char unused[56];
};

EXPORT int cudaIpcGetMemHandle(struct ipc_handle *handle, void *pointer) {
  COUNT_CALL();
  struct mapping mapping;
  if (!find_mapping(pointer, &mapping)) return CUDA_INVALID_VALUE;
  *handle = (struct ipc_handle){.size = mapping.size};
  return CUDA_SUCCESS;
}

EXPORT int cudaIpcOpenMemHandle(void **pointer, struct ipc_handle handle) {
  COUNT_CALL();
  return map_private(pointer, handle.size);
}

FREES(cudaIpcCloseMemHandle)
