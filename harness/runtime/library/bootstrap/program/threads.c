/* Sleeps, clocks, threads and locks, as fibers see them.
 *
 * libstdc++ calls some of these functions on behalf of the library, and --wrap does not reach into
 * a shared library. Those are therefore defined under their own names, which come before libc's. */
#include "program.h"

#include <dlfcn.h>
#include <pthread.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

/* ---- Time ---- */

static nanos to_nanos(const struct timespec *time) { return time->tv_sec * SECOND + time->tv_nsec; }

static int sleep_for(nanos duration) {
  if (self->is_measured) add_measured_cpu();
  note_sleep(duration);
  sleep_until(self->now + duration);
  return 0;
}

int __wrap_nanosleep(const struct timespec *duration, UNUSED struct timespec *rest) {
  return sleep_for(to_nanos(duration));
}

int __wrap_usleep(useconds_t microseconds) { return sleep_for(microseconds * (nanos)1000); }

unsigned __wrap_sleep(unsigned seconds) { return sleep_for(seconds * SECOND); }

int __wrap_clock_nanosleep(UNUSED clockid_t clock, int flags, const struct timespec *time) {
  return sleep_for(later(0, to_nanos(time) - (flags & TIMER_ABSTIME ? self->now : 0)));
}

/* A fiber yields to wait for another, so time has to pass. */
int __wrap_sched_yield(void) { return sleep_for(1000); }

int __real_clock_gettime(clockid_t clock, struct timespec *time);

/* All clocks begin at zero. Each reading takes a little time, so that a loop can wait for one. */
static nanos read_clock(void) {
  if (self->is_measured) add_measured_cpu();
  self->has_read_clock = true;
  return self->now += 25;
}

int __wrap_clock_gettime(clockid_t clock, struct timespec *time) {
  if (!self) return __real_clock_gettime(clock, time);
  nanos now = read_clock();
  *time = (struct timespec){now / SECOND, now % SECOND};
  return 0;
}

int __wrap_gettimeofday(struct timeval *time) {
  struct timespec precise;
  __wrap_clock_gettime(CLOCK_REALTIME, &precise);
  *time = (struct timeval){precise.tv_sec, precise.tv_nsec / 1000};
  return 0;
}

time_t __wrap_time(time_t *result) {
  struct timespec precise;
  __wrap_clock_gettime(CLOCK_REALTIME, &precise);
  if (result) *result = precise.tv_sec;
  return precise.tv_sec;
}

/* std::chrono::steady_clock::now and system_clock::now, which return nanoseconds. */
nanos __wrap__ZNSt6chrono3_V212steady_clock3nowEv(void) { return self ? read_clock() : 0; }
nanos __wrap__ZNSt6chrono3_V212system_clock3nowEv(void) { return self ? read_clock() : 0; }

/* ---- Threads ---- */

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes,
                   void *(*function)(void *), void *argument) {
  if (!self) end_unsupported("a thread that starts while the library is loaded");
  struct fiber *fiber = new_fiber(self->process, function, argument);
  fiber->started_at = fiber->last_success_at = fiber->now = self->now;
  fiber->wire_free_at = self->wire_free_at;
  fiber->chain = self->chain;
  int detach_state = PTHREAD_CREATE_JOINABLE;
  if (attributes) pthread_attr_getdetachstate(attributes, &detach_state);
  fiber->is_detached = detach_state == PTHREAD_CREATE_DETACHED;
  if (!is_rank(self->process)) {
    fiber->is_measured = true;
    self->process->fiber = fiber;
  }
  make_ready(fiber);
  *thread = (pthread_t)fiber;
  return 0;
}

int pthread_detach(pthread_t thread) {
  /* pthread_self knows only the one real thread. */
  struct fiber *fiber = thread == pthread_self() ? self : (struct fiber *)thread;
  fiber->is_detached = true;
  if (fiber->state == FINISHED) release_fiber(fiber);
  return 0;
}

int pthread_setname_np(UNUSED pthread_t thread, UNUSED const char *name) { return 0; }

static bool wait_for_thread(nanos deadline) {
  self->wait = FOR_THREAD;
  self->awaited = NULL;
  return wait_until(deadline);
}

int pthread_join(pthread_t thread, void **result) {
  struct fiber *fiber = (struct fiber *)thread;
  fiber->joiner = self;
  self->awaited_thread = fiber;
  while (fiber->state != FINISHED) wait_for_thread(NEVER);
  self->awaited_thread = NULL;
  /* Each thread has sent as if the interface were its own. Without this bound, more threads would
   * seem to give a rank more bandwidth. */
  self->joined_sent_at = later(self->joined_sent_at, fiber->started_at) + fiber->time_on_wire;
  spend(later(fiber->now, self->joined_sent_at), 0);
  self->wire_free_at = later(self->wire_free_at, fiber->wire_free_at);
  self->chain = later(self->chain, fiber->chain);
  if (result) *result = fiber->argument;
  release_fiber(fiber);
  return 0;
}

/* ---- Locks and conditions. A fiber may hold a lock while it waits for a socket. ---- */

struct waiter {
  const void *object;
  struct fiber *fiber;
  struct waiter *next;
};

static struct waiter *waiters;

static bool wait_for(const void *object, nanos deadline) {
  struct waiter waiter = {object, self, waiters};
  waiters = &waiter;
  bool has_time_left = wait_for_thread(deadline);
  struct waiter **link = &waiters;
  while (*link != &waiter) link = &(*link)->next;
  *link = waiter.next;
  return has_time_left;
}

static int wake_all(const void *object) {
  for (struct waiter *waiter = waiters; waiter && self; waiter = waiter->next)
    if (waiter->object == object) {
      waiter->fiber->now = later(waiter->fiber->now, self->now);
      waiter->fiber->chain = later(waiter->fiber->chain, self->chain);
      wake(waiter->fiber);
    }
  return 0;
}

int __real_pthread_mutex_unlock(pthread_mutex_t *mutex);

int __wrap_pthread_mutex_lock(pthread_mutex_t *mutex) {
  int error;
  while ((error = pthread_mutex_trylock(mutex)) == EBUSY) wait_for(mutex, NEVER);
  return error;
}

int __wrap_pthread_mutex_unlock(pthread_mutex_t *mutex) {
  wake_all(mutex);
  return __real_pthread_mutex_unlock(mutex);
}

static int wait_for_condition(pthread_cond_t *condition, pthread_mutex_t *mutex, nanos deadline) {
  __wrap_pthread_mutex_unlock(mutex);
  bool has_time_left = wait_for(condition, deadline);
  __wrap_pthread_mutex_lock(mutex);
  return has_time_left ? 0 : ETIMEDOUT;
}

int pthread_cond_wait(pthread_cond_t *condition, pthread_mutex_t *mutex) {
  return wait_for_condition(condition, mutex, NEVER);
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex,
                           const struct timespec *deadline) {
  return wait_for_condition(condition, mutex, to_nanos(deadline));
}

int pthread_cond_clockwait(pthread_cond_t *condition, pthread_mutex_t *mutex,
                           UNUSED clockid_t clock, const struct timespec *deadline) {
  return wait_for_condition(condition, mutex, to_nanos(deadline));
}

/* Callers must expect spurious wake-ups, so a signal may wake all of them. */
int pthread_cond_signal(pthread_cond_t *condition) { return wake_all(condition); }
int pthread_cond_broadcast(pthread_cond_t *condition) { return wake_all(condition); }
