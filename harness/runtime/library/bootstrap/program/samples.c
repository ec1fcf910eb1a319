/* For `emucoll profile`: where the roots compute, and where ranks and roots sleep. */
#include "program.h"

#include <execinfo.h>
#include <inttypes.h>
#include <signal.h>
#include <time.h>
#include <ucontext.h>

enum { MAX_PLACES = 4096, MAX_FRAMES = 12, INTERVAL = 250000 };
enum activity { ROOT_COMPUTES, ROOT_SLEEPS, RANK_SLEEPS };
static const char *const ACTIVITIES[] = {"root computes", "root sleeps", "rank sleeps"};

/* An activity with one stack. Its amount is a number of samples, or nanoseconds of sleep. */
static struct place {
  void *frames[MAX_FRAMES];
  int64_t activity, amount;
} places[MAX_PLACES];
static int place_count;
/* A sample must not interrupt the recording of a sleep. */
static volatile bool is_recording;

/* Returns the place of the calling fiber, whose stack is taken from `innermost` on if that is in
 * it. */
static struct place *find_place(enum activity activity, void *innermost) {
  static struct place overflow;
  void *frames[2 * MAX_FRAMES] = {0};
  int count = backtrace(frames, 2 * MAX_FRAMES), first = 0;
  for (int index = 0; index < count && index < MAX_FRAMES; index++)
    if (frames[index] == innermost) first = index;
  for (struct place *place = places; place < places + place_count; place++)
    if (place->activity == activity &&
        memcmp(place->frames, frames + first, sizeof place->frames) == 0)
      return place;
  struct place *place = place_count < MAX_PLACES ? &places[place_count++] : &overflow;
  memcpy(place->frames, frames + first, sizeof place->frames);
  place->activity = activity;
  return place;
}

/* A root's sleeps add up. Ranks sleep at the same time, so the longest of their sleeps counts. */
void note_sleep(nanos duration) {
  if (!settings.samples) return;
  is_recording = true;
  struct place *place = find_place(self->is_measured ? ROOT_SLEEPS : RANK_SLEEPS, NULL);
  place->amount = self->is_measured ? place->amount + duration : later(place->amount, duration);
  is_recording = false;
  restart_cpu_count();
}

static void take_sample(UNUSED int number, UNUSED siginfo_t *info, void *context) {
  greg_t *registers = ((ucontext_t *)context)->uc_mcontext.gregs;
  if (is_recording || is_reading_cpu_clock) return;
  if (!self || !self->is_measured || !is_on_stack((void *)registers[REG_RSP])) return;
  find_place(ROOT_COMPUTES, (void *)registers[REG_RIP])->amount++;
}

/* Timers of CPU time advance only with the kernel's tick, which is too coarse for a root. */
void start_sampling(void) {
  struct sigaction action = {.sa_sigaction = take_sample,
                             .sa_flags = SA_SIGINFO | SA_RESTART | SA_ONSTACK};
  sigaction(SIGALRM, &action, NULL);
  timer_t timer;
  if (timer_create(CLOCK_MONOTONIC, NULL, &timer) == 0)
    timer_settime(timer, 0, &(struct itimerspec){{0, INTERVAL}, {0, INTERVAL}}, NULL);
}

void write_samples(FILE *json) {
  is_recording = true;
  fprintf(json, ",\"places\":[");
  for (struct place *place = places; place < places + place_count; place++) {
    fprintf(json, "%s{\"activity\":\"%s\",\"amount\":%" PRId64 ",", place > places ? "," : "",
            ACTIVITIES[place->activity], place->amount);
    write_frames(json, place->frames, MAX_FRAMES);
    fprintf(json, "}");
  }
  fprintf(json, "]");
}
