/* Stacks, the scheduler and the events of virtual time.
 *
 * Each fiber has its own clock. Bytes on a connection carry their time of arrival, so a fiber that
 * only sends and receives can run ahead of the others and still get the right times. Whatever
 * depends on the order among ranks, such as a place in an accept queue, is an event. Events run in
 * the order of their times, and only when no fiber is ready. */
#include "program.h"

#include <execinfo.h>
#include <link.h>
#include <sys/mman.h>
#include <time.h>

int __real_clock_gettime(clockid_t clock, struct timespec *time);

struct fiber *self;
volatile uint64_t progress, switches;
nanos event_time;

void *reserve(size_t size, int protection) {
  void *memory = mmap(NULL, size, protection, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (memory == MAP_FAILED) end_run("address-space", "\"size\":%zu", size);
  /* These areas are used sparsely, and huge pages would multiply their memory. */
  madvise(memory, size, MADV_NOHUGEPAGE);
  return memory;
}

/* ---- Stacks ---- */

/* A stack is as large as a real thread's, and has a guard below it. Before Linux 6.13, a guard
 * needs mappings of its own, of which a process may have 65,530. There only the first stacks get
 * one, and the others are checked at each switch and at each tick of the timer. */
enum { STACK_BYTES = 8 << 20, GUARD_BYTES = 256 << 10, GUARDED_STACKS = 16384 };
enum { INSTALL_GUARD = 102 }; /* MADV_GUARD_INSTALL */
/* With this offset, a stack's top and the guard above it need only one page table. */
enum { PAGE_TABLE_SPAN = 2 << 20, STACKS_OFFSET = PAGE_TABLE_SPAN / 2 };
/* The stacks of MAX_THREADS take a fifth of the address space. */
enum { THREADS_PER_RANK = 8, MAX_THREADS = 3 << 20, SPARE_FIBERS = 4096, SAVED_REGISTERS = 6 };

static struct fiber *fibers, *unused_fibers;
static int64_t fiber_count, fiber_capacity;
static char *stacks;
static void *scheduler_stack;

/* Saves the registers that a call must preserve, and continues on another stack. */
void switch_stacks(void **save, void *load);
__asm__(".text\n"
        ".type switch_stacks, @function\n"
        "switch_stacks:\n"
        "  push %rbp; push %rbx; push %r12; push %r13; push %r14; push %r15\n"
        "  mov %rsp, (%rdi)\n"
        "  mov %rsi, %rsp\n"
        "  pop %r15; pop %r14; pop %r13; pop %r12; pop %rbx; pop %rbp\n"
        "  ret\n");

static char *stack_bottom(const struct fiber *fiber) {
  return stacks + (size_t)fiber->number * STACK_BYTES;
}

/* The tops differ within a page, or all stacks would compete for the same lines of the cache. */
static char *stack_top(const struct fiber *fiber) {
  return stack_bottom(fiber) + STACK_BYTES - fiber->number % 32 * 128;
}

size_t stack_depth(const void *frame) { return stack_top(self) - (const char *)frame; }

bool is_on_stack(const void *stack_pointer) {
  return (const char *)stack_pointer > stack_bottom(self) &&
         (const char *)stack_pointer < stack_top(self);
}

bool is_beyond_stack(const void *stack_pointer) {
  /* The scheduler's own stack is elsewhere, and is in use for a moment before and after a switch.
   */
  const char *address = stack_pointer;
  return address >= stacks - STACKS_OFFSET && address < stack_bottom(self) + GUARD_BYTES + 4096;
}

/* ---- Thread-local variables. Each fiber has a copy of those of the library. ---- */

static char *thread_locals, *initial_thread_locals;
static size_t thread_local_bytes;

static int find_thread_locals(struct dl_phdr_info *program, UNUSED size_t size, UNUSED void *data) {
  for (int index = 0; index < program->dlpi_phnum; index++)
    if (program->dlpi_phdr[index].p_type == PT_TLS) {
      thread_locals = program->dlpi_tls_data;
      thread_local_bytes = program->dlpi_phdr[index].p_memsz;
    }
  return 1; /* the first object is this program, with the library in it */
}

/* ---- Fibers ---- */

/* Ready ranks are bits, in blocks of 32 ranks. A second level has a bit for each block with any. */
static uint32_t *ready_ranks;
static uint64_t *ready_blocks;
static int64_t block_count;
static struct fiber *first_thread, *last_thread;

void set_up_fibers(void) {
  fiber_capacity =
      smaller(settings.nranks * THREADS_PER_RANK, MAX_THREADS) + 2 * settings.roots + SPARE_FIBERS;
  fibers = reserve(fiber_capacity * sizeof *fibers, PROT_READ | PROT_WRITE);
  stacks = reserve((size_t)(fiber_capacity + 1) * STACK_BYTES, PROT_READ | PROT_WRITE);
  stacks += PAGE_TABLE_SPAN - (uintptr_t)stacks % PAGE_TABLE_SPAN + STACKS_OFFSET;
  block_count = (settings.nranks + 31) / 32;
  ready_ranks = __real_calloc(block_count, sizeof *ready_ranks);
  ready_blocks = __real_calloc(block_count / 64 + 1, sizeof *ready_blocks);
  dl_iterate_phdr(find_thread_locals, NULL);
  initial_thread_locals = __real_malloc(thread_local_bytes + 1);
  if (thread_locals) memcpy(initial_thread_locals, thread_locals, thread_local_bytes);
}

static void enter_fiber(void) {
  self->argument = self->function(self->argument);
  progress++;
  wake(self->joiner);
  if (self->is_detached) release_fiber(self);
  suspend(FINISHED);
}

void release_fiber(struct fiber *fiber) {
  if (fiber == fiber->process->fiber) return; /* the report needs it */
  fiber->next = unused_fibers;
  unused_fibers = fiber;
}

static struct fiber *allocate_fiber(void) {
  struct fiber *fiber = unused_fibers;
  if (fiber) {
    unused_fibers = fiber->next;
    __real_free(fiber->thread_locals);
    return fiber;
  }
  if (fiber_count == fiber_capacity)
    end_unsupported("more than 8 threads at once in each rank, or 3 million in all");
  return &fibers[fiber_count++];
}

struct fiber *new_fiber(struct process *process, void *(*function)(void *), void *argument) {
  struct fiber *fiber = allocate_fiber();
  *fiber = (struct fiber){.number = fiber - fibers, .process = process, .state = NOT_STARTED};
  fiber->wakes_at = NEVER;
  fiber->function = function;
  fiber->argument = argument;
  fiber->thread_locals = __real_malloc(thread_local_bytes + 1);
  memcpy(fiber->thread_locals, initial_thread_locals, thread_local_bytes);
  if (madvise(stack_bottom(fiber), GUARD_BYTES, INSTALL_GUARD) && fiber->number < GUARDED_STACKS)
    mprotect(stack_bottom(fiber), GUARD_BYTES, PROT_NONE);
  /* The first switch returns into enter_fiber, whose own return address of zero ends backtraces. */
  void **top = (void **)stack_top(fiber);
  top[-2] = enter_fiber;
  fiber->stack_pointer = top - 2 - SAVED_REGISTERS;
  return fiber;
}

void make_ready(struct fiber *fiber) {
  fiber->state = READY;
  int32_t number = fiber->number;
  if (number < settings.nranks) {
    ready_ranks[number / 32] |= 1u << number % 32;
    ready_blocks[number / 2048] |= 1ull << number / 32 % 64;
    return;
  }
  fiber->next = NULL;
  *(first_thread ? &last_thread->next : &first_thread) = fiber;
  last_thread = fiber;
}

static nanos read_real_clock(clockid_t clock) {
  struct timespec time;
  __real_clock_gettime(clock, &time);
  return time.tv_sec * SECOND + time.tv_nsec;
}

volatile bool is_reading_cpu_clock;

/* Reading the CPU clock is a system call, which takes longer than a root's work between two calls.
 * So the wall clock stands in for it over intervals that are too short to contain a preemption. */
static nanos cpu_time(void) {
  enum { LONGEST_UNINTERRUPTED = 20000 };
  static nanos last_wall, not_running;
  nanos wall = read_real_clock(CLOCK_MONOTONIC);
  if (wall - last_wall > LONGEST_UNINTERRUPTED) {
    is_reading_cpu_clock = true;
    nanos cpu = read_real_clock(CLOCK_THREAD_CPUTIME_ID);
    wall = read_real_clock(CLOCK_MONOTONIC);
    not_running = wall - cpu;
    is_reading_cpu_clock = false;
  }
  last_wall = wall;
  return wall - not_running;
}

static nanos cpu_counted_until;

void restart_cpu_count(void) { cpu_counted_until = cpu_time(); }

void add_measured_cpu(void) {
  nanos time = later(cpu_time(), cpu_counted_until), used = time - cpu_counted_until;
  cpu_counted_until = time;
  self->now += used;
  self->process->cpu += used;
}

/* Set while a suspended fiber is asked for its stack. */
static struct {
  void **frames;
  int count;
} stack_request;

void suspend(enum state state) {
  if (RARELY(self->is_measured)) add_measured_cpu();
  if (RARELY(is_beyond_stack(__builtin_frame_address(0)))) end_run("stack-overflow", "\"size\":0");
  self->state = state;
  switch_stacks(&self->stack_pointer, scheduler_stack);
  if (RARELY(stack_request.frames)) {
    stack_request.count = backtrace(stack_request.frames, stack_request.count);
    switch_stacks(&self->stack_pointer, scheduler_stack);
  }
}

static void resume(struct fiber *fiber) {
  self = fiber;
  switches++;
  memcpy(thread_locals, fiber->thread_locals, thread_local_bytes);
  if (RARELY(fiber->is_measured)) restart_cpu_count();
  switch_stacks(&scheduler_stack, fiber->stack_pointer);
  memcpy(fiber->thread_locals, thread_locals, thread_local_bytes);
  self = NULL;
}

int stack_of(struct fiber *fiber, void **frames, int capacity) {
  stack_request.frames = frames;
  stack_request.count = capacity;
  resume(fiber);
  stack_request.frames = NULL;
  return stack_request.count;
}

/* ---- Events: a binary heap. Those of equal times run in the order in which they were made. ----
 */

struct event {
  nanos time;
  uint64_t number;
  void (*function)(void *);
  void *argument;
};

static struct event *events;
static size_t event_count, event_capacity;
static uint64_t newest_event, running_event;

static bool precedes(const struct event *a, const struct event *b) {
  return a->time < b->time || (a->time == b->time && a->number < b->number);
}

void schedule(nanos time, void (*function)(void *), void *argument) {
  if (event_count == event_capacity) {
    event_capacity = 2 * event_capacity + 1024;
    events = __real_realloc(events, event_capacity * sizeof *events);
  }
  struct event event = {time, ++newest_event, function, argument};
  size_t place = event_count++;
  for (; place && precedes(&event, &events[(place - 1) / 2]); place = (place - 1) / 2)
    events[place] = events[(place - 1) / 2];
  events[place] = event;
}

static void run_next_event(void) {
  struct event first = events[0], last = events[--event_count];
  size_t place = 0;
  for (size_t child; (child = 2 * place + 1) < event_count; place = child) {
    child += child + 1 < event_count && precedes(&events[child + 1], &events[child]);
    if (!precedes(&events[child], &last)) break;
    events[place] = events[child];
  }
  events[place] = last;
  event_time = first.time;
  running_event = first.number;
  first.function(first.argument);
  self = NULL;
}

/* ---- Waiting ---- */

static void end_timer(void *argument);

static void start_timer(struct fiber *fiber) {
  schedule(fiber->wakes_at, end_timer, fiber);
  fiber->timer = newest_event;
  fiber->timer_at = fiber->wakes_at;
}

static void end_timer(void *argument) {
  struct fiber *fiber = argument;
  if (fiber->timer != running_event) return;
  fiber->timer = 0;
  if (fiber->wakes_at == NEVER) return;
  if (fiber->wakes_at > event_time) return start_timer(fiber);
  fiber->wakes_at = NEVER;
  make_ready(fiber);
}

/* Returns false if `time` has come. Most waits end early, so a timer that is still running from an
 * earlier wait serves again. Otherwise a ring would leave an event behind for each message. */
static bool suspend_until(enum state state, nanos time) {
  if (self->now < time && time <= event_time) return false;
  self->wakes_at = time;
  if (time != NEVER && (!self->timer || time < self->timer_at)) start_timer(self);
  suspend(state);
  bool has_time_left = self->wakes_at == time;
  self->wakes_at = NEVER;
  return has_time_left;
}

void sleep_until(nanos time) {
  self->slept_in_round += later(0, time - self->now);
  suspend_until(SLEEPING, time);
  self->now = later(self->now, time);
}

bool wait_for_event_time(nanos time) { return suspend_until(WAITING, time); }

bool wait_until(nanos deadline) {
  if (wait_for_event_time(deadline)) return true;
  self->slept_in_round += later(0, deadline - self->now);
  self->now = later(self->now, deadline);
  return false;
}

enum { LAST_TRIES = 256, FRUITLESS_EVENTS_PER_FIBER = 300 };

/* ---- The scheduler ---- */

static bool run_block(int64_t block) {
  if (!ready_ranks[block]) return false;
  for (uint32_t ready; (ready = ready_ranks[block]);) {
    ready_ranks[block] = 0;
    for (; ready; ready &= ready - 1) resume(&fibers[block * 32 + __builtin_ctz(ready)]);
  }
  ready_blocks[block / 64] &= ~(1ull << block % 64);
  return true;
}

/* Returns the first block from `block` on that has a ready rank, or block_count. */
static int64_t next_ready_block(int64_t block) {
  for (; block < block_count; block = (block | 63) + 1) {
    uint64_t rest = ready_blocks[block / 64] >> block % 64;
    if (rest) return block + __builtin_ctzll(rest);
  }
  return block_count;
}

/* The order of ready fibers affects only the speed. Neighbours in a ring wait for each other at
 * every step, so running all ranks in turn would miss the caches at every switch. Instead, two
 * blocks run until all their ranks wait. The next pass pairs each block with its other neighbour.
 */
static bool run_ready_ranks(void) {
  static int64_t shift;
  shift ^= 1;
  int64_t block = next_ready_block(0);
  bool has_run = block < block_count;
  for (; block < block_count; block = next_ready_block(block + 1)) {
    int64_t partner = (((block + shift) ^ 1) - shift + block_count) % block_count;
    while (run_block(block) | run_block(partner)) continue;
  }
  return has_run;
}

static bool run_ready_fibers(void) {
  bool has_run = first_thread;
  while (first_thread) {
    struct fiber *thread = first_thread;
    first_thread = thread->next;
    /* If its process has ended, its sockets are gone. */
    if (thread->process->crashes_at >= 0) resume(thread);
  }
  return run_ready_ranks() || has_run;
}

/* A fiber that seemed to spin may only have tried a few times, and would have gone on by itself. */
static void give_last_tries(void) {
  for (struct fiber *fiber = fibers; fiber < fibers + fiber_count; fiber++)
    if (fiber->state == WAITING) {
      fiber->extra_tries = LAST_TRIES;
      make_ready(fiber);
    }
}

void run_fibers(void) {
  uint64_t progress_at_last_tries = -1, progress_at_event = -1;
  int64_t fruitless_events = 0;
  while (unfinished_ranks) {
    if (run_ready_fibers()) continue;
    /* Fibers that sleep in a loop, and achieve nothing, would make events for ever. */
    fruitless_events = progress == progress_at_event ? fruitless_events + 1 : 0;
    progress_at_event = progress;
    int64_t most_fruitless = FRUITLESS_EVENTS_PER_FIBER * (fiber_count + SPARE_FIBERS);
    if (event_count && fruitless_events < most_fruitless) {
      run_next_event();
    } else if (progress != progress_at_last_tries) {
      progress_at_last_tries = progress;
      give_last_tries();
    } else {
      return;
    }
  }
}
