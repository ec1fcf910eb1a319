/* The CUDA driver API (libcuda): contexts, virtual memory management and multicast. */
#include "standin.h"

#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

/* ---- Errors, devices and contexts ---- */

const char *cudaGetErrorString(int error);

EXPORT int cuGetErrorString(int error, const char **text) {
  *text = cudaGetErrorString(error);
  return CUDA_SUCCESS;
}

EXPORT int cuGetErrorName(int error, const char **name) { return cuGetErrorString(error, name); }

EXPORT int cuDeviceGet(int *device, int ordinal) {
  COUNT_CALL();
  *device = ordinal;
  return CUDA_SUCCESS;
}

EXPORT int cuDeviceGetAttribute(int *value, int attribute) {
  COUNT_CALL();
  *value = device_attribute(attribute);
  return CUDA_SUCCESS;
}

EXPORT int cuDeviceGetUuid(char uuid[16], int device) {
  COUNT_CALL();
  device_uuid(device, uuid);
  return CUDA_SUCCESS;
}

/* Each device has one context, whose handle is this number plus the device's. */
enum { FIRST_CONTEXT = 0x100 };

EXPORT int cuCtxGetCurrent(uintptr_t *context) {
  COUNT_CALL();
  *context = FIRST_CONTEXT + current_device;
  return CUDA_SUCCESS;
}

EXPORT int cuCtxSetCurrent(uintptr_t context) {
  COUNT_CALL();
  if (context) current_device = context - FIRST_CONTEXT;
  return CUDA_SUCCESS;
}

EXPORT int cuCtxGetDevice(int *device) {
  COUNT_CALL();
  *device = current_device;
  return CUDA_SUCCESS;
}

NOT_EMULATED(cuCtxCreate)
SUCCEEDS(cuCtxDestroy)
SUCCEEDS(cuLaunchKernel)
SUCCEEDS(cuLaunchKernelEx)

/* ---- Allocations. Each is a memfd, so that ranks really share what they export. ---- */

enum { GRANULARITY = 2 << 20 };
enum { PINNED = 1, ON_DEVICE = 1, POSIX_HANDLE = 1, FABRIC_HANDLE = 8 };

/* The beginning of CUmemAllocationProp. */
struct allocation_properties {
  int type, handle_types, location_type, location_id;
};

static int adopt_descriptor(struct allocation **handle, int fd) {
  if (fd < 0) return CUDA_OUT_OF_MEMORY;
  *handle = malloc(sizeof **handle);
  **handle = (struct allocation){fd, 1};
  return CUDA_SUCCESS;
}

static int create_allocation(struct allocation **handle, size_t size) {
  int fd = memfd_create("emucoll-gpu", MFD_CLOEXEC);
  if (fd >= 0 && ftruncate(fd, size) != 0) {
    close(fd);
    return CUDA_OUT_OF_MEMORY;
  }
  return adopt_descriptor(handle, fd);
}

static struct allocation *retain(struct allocation *allocation) {
  __atomic_add_fetch(&allocation->references, 1, __ATOMIC_SEQ_CST);
  return allocation;
}

static int release(struct allocation *allocation) {
  if (__atomic_sub_fetch(&allocation->references, 1, __ATOMIC_SEQ_CST) == 0) {
    close(allocation->fd);
    free(allocation);
  }
  return CUDA_SUCCESS;
}

EXPORT int cuMemCreate(struct allocation **handle, size_t size,
                       const struct allocation_properties *properties) {
  COUNT_CALL();
  /* Fabric handles reach across hosts (MNNVL). NCCL tries them, and falls back to descriptors. */
  if (properties->handle_types & FABRIC_HANDLE) return CUDA_NOT_SUPPORTED;
  if (properties->location_type == ON_DEVICE)
    __atomic_add_fetch(&device_bytes, size, __ATOMIC_RELAXED);
  return create_allocation(handle, size);
}

EXPORT int cuMemRelease(struct allocation *handle) {
  COUNT_CALL();
  return release(handle);
}

EXPORT int cuMemGetAllocationGranularity(size_t *granularity) {
  COUNT_CALL();
  *granularity = GRANULARITY;
  return CUDA_SUCCESS;
}

EXPORT int cuMemGetAllocationPropertiesFromHandle(struct allocation_properties *properties) {
  COUNT_CALL();
  *properties = (struct allocation_properties){PINNED, POSIX_HANDLE, ON_DEVICE, current_device};
  return CUDA_SUCCESS;
}

EXPORT int cuMemExportToShareableHandle(int *fd, struct allocation *handle) {
  COUNT_CALL();
  *fd = fcntl(handle->fd, F_DUPFD_CLOEXEC, 0);
  return *fd < 0 ? CUDA_OUT_OF_MEMORY : CUDA_SUCCESS;
}

EXPORT int cuMemImportFromShareableHandle(struct allocation **handle, intptr_t fd) {
  COUNT_CALL();
  return adopt_descriptor(handle, fcntl((int)fd, F_DUPFD_CLOEXEC, 0));
}

/* ---- Address ranges, and allocations that are mapped into them ---- */

static void *reserve(void *address, size_t size, int flags) {
  return mmap(address, size, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE | flags, -1, 0);
}

EXPORT int cuMemAddressReserve(void **pointer, size_t size) {
  COUNT_CALL();
  *pointer = reserve(NULL, size, 0);
  return *pointer == MAP_FAILED ? CUDA_OUT_OF_MEMORY : CUDA_SUCCESS;
}

EXPORT int cuMemAddressFree(void *pointer, size_t size) {
  COUNT_CALL();
  munmap(pointer, size);
  return CUDA_SUCCESS;
}

EXPORT int cuMemMap(void *pointer, size_t size, size_t offset, struct allocation *handle) {
  COUNT_CALL();
  int access = PROT_READ | PROT_WRITE;
  if (mmap(pointer, size, access, MAP_SHARED | MAP_FIXED, handle->fd, offset) == MAP_FAILED)
    return CUDA_OUT_OF_MEMORY;
  add_mapping(pointer, size, retain(handle));
  return CUDA_SUCCESS;
}

EXPORT int cuMemUnmap(void *pointer, size_t size) {
  COUNT_CALL();
  struct mapping mapping;
  if (!remove_mapping(pointer, &mapping) || !mapping.allocation) return CUDA_INVALID_VALUE;
  reserve(pointer, size, MAP_FIXED); /* the addresses stay reserved until cuMemAddressFree */
  return release(mapping.allocation);
}

EXPORT int cuMemRetainAllocationHandle(struct allocation **handle, void *pointer) {
  COUNT_CALL();
  struct mapping mapping;
  if (!find_mapping(pointer, &mapping) || !mapping.allocation) return CUDA_INVALID_VALUE;
  *handle = retain(mapping.allocation);
  return CUDA_SUCCESS;
}

EXPORT int cuMemGetAddressRange(void **base, size_t *size, void *pointer) {
  COUNT_CALL();
  struct mapping mapping;
  if (!find_mapping(pointer, &mapping)) return CUDA_INVALID_VALUE;
  if (base) *base = mapping.base;
  if (size) *size = mapping.size;
  return CUDA_SUCCESS;
}

SUCCEEDS(cuMemSetAccess)
NOT_EMULATED(cuMemGetHandleForAddressRange)
NOT_EMULATED(cuPointerGetAttribute)

/* ---- Multicast (NVLS). An object is plain shared memory, and binding to it does nothing. ---- */

/* The beginning of CUmulticastObjectProp. */
struct multicast_properties {
  unsigned devices;
  size_t size;
};

EXPORT int cuMulticastCreate(struct allocation **handle,
                             const struct multicast_properties *properties) {
  COUNT_CALL();
  return create_allocation(handle, properties->size);
}

EXPORT int cuMulticastGetGranularity(size_t *granularity) {
  COUNT_CALL();
  *granularity = GRANULARITY;
  return CUDA_SUCCESS;
}

SUCCEEDS(cuMulticastAddDevice)
SUCCEEDS(cuMulticastBindAddr)
SUCCEEDS(cuMulticastBindMem)
SUCCEEDS(cuMulticastUnbind)
