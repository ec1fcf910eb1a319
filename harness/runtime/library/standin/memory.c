/* The memory behind the runtime and the driver. Every mapping is listed, because CUDA frees and
 * queries memory by any pointer into it. */
#include "standin.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

uint64_t device_bytes;

static struct mapping *mappings;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

void add_mapping(void *base, size_t size, struct allocation *allocation) {
  struct mapping *mapping = malloc(sizeof *mapping);
  pthread_mutex_lock(&lock);
  *mapping = (struct mapping){base, size, allocation, mappings};
  mappings = mapping;
  pthread_mutex_unlock(&lock);
}

/* Returns the link that leads to the mapping around `pointer`, or the NULL at the list's end. */
static struct mapping **link_to(const char *pointer) {
  struct mapping **link = &mappings;
  while (*link && !(pointer >= (*link)->base && pointer < (*link)->base + (*link)->size))
    link = &(*link)->next;
  return link;
}

bool find_mapping(const void *pointer, struct mapping *found) {
  pthread_mutex_lock(&lock);
  struct mapping *mapping = *link_to(pointer);
  if (mapping) *found = *mapping;
  pthread_mutex_unlock(&lock);
  return mapping != NULL;
}

bool remove_mapping(const void *pointer, struct mapping *found) {
  pthread_mutex_lock(&lock);
  struct mapping **link = link_to(pointer), *mapping = *link;
  if (mapping) *link = mapping->next;
  pthread_mutex_unlock(&lock);
  if (!mapping) return false;
  *found = *mapping;
  free(mapping);
  return true;
}

int map_private(void **pointer, size_t size) {
  if (size == 0) size = 1; /* mmap rejects 0, and CUDA does not */
  int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
  *pointer = mmap(NULL, size, PROT_READ | PROT_WRITE, flags, -1, 0);
  if (*pointer == MAP_FAILED) return CUDA_OUT_OF_MEMORY;
  add_mapping(*pointer, size, NULL);
  return CUDA_SUCCESS;
}

int unmap_private(void *pointer) {
  struct mapping mapping;
  if (pointer && remove_mapping(pointer, &mapping)) munmap(mapping.base, mapping.size);
  return CUDA_SUCCESS;
}

/* NCCL zeroes about 1 GiB of GPU memory. Whole pages are given back to the kernel instead of being
 * written, so that a GPU's memory does not count as the host's. */
void fill_memory(void *pointer, int value, size_t size) {
  uintptr_t page = getpagesize();
  char *start = pointer, *end = start + size;
  char *first_page = (char *)(((uintptr_t)start + page - 1) & ~(page - 1));
  char *last_page = (char *)((uintptr_t)end & ~(page - 1));
  struct mapping mapping;
  if (value == 0 && first_page < last_page && find_mapping(start, &mapping)) {
    int advice = mapping.allocation ? MADV_REMOVE : MADV_DONTNEED;
    if (madvise(first_page, last_page - first_page, advice) == 0) {
      memset(start, 0, first_page - start);
      memset(last_page, 0, end - last_page);
      return;
    }
  }
  memset(start, value, size);
}
