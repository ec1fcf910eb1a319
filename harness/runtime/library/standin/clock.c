/* NCCL's own timers: the clock that they read, and their values in full. */
#undef _FORTIFY_SOURCE /* it would define the functions that are wrapped here */
#include "standin.h"

#include <stdarg.h>
#include <string.h>
#include <time.h>

/* Among impersonated ranks, waiting says nothing about a cluster. There the initializing thread's
 * monotonic clock is its CPU time, so that NCCL's timers give the CPU of each phase. Other threads
 * keep the real clock, for their timeouts. */
static bool uses_cpu_clock(void) { return host.is_impersonating && is_main_thread(); }

EXPORT int clock_gettime(clockid_t clock, struct timespec *time) {
  FIND_NEXT(clock_gettime);
  return next(clock == CLOCK_MONOTONIC && uses_cpu_clock() ? CLOCK_THREAD_CPUTIME_ID : clock, time);
}

/* NCCL logs its timers with two decimals, which is too coarse to see how a phase grows. When it
 * formats that line, the same line with six decimals goes to emucoll. The log stays as it is. */
static void send_timers(const char *format, va_list arguments) {
  char precise_format[1024], line[1024];
  if (!strstr(format, "Init timings") || strlen(format) >= sizeof precise_format) return;
  strcpy(precise_format, format);
  for (char *field = precise_format; (field = strstr(field, "%.2f"));) field[2] = '6';
  va_list copy;
  va_copy(copy, arguments);
  vsnprintf(line, sizeof line, precise_format, copy);
  va_end(copy);
  standin_send("{\"event\":\"timers\",\"line\":\"%s\",\"is_cpu\":%s}", standin_plain_text(line),
               uses_cpu_clock() ? "true" : "false");
}

/* Which of these four formats the line depends on the release and on how it was compiled. The flag
 * keeps send_timers from calling itself through vsnprintf. */
static void watch_format(const char *format, va_list arguments) {
  static __thread bool is_sending;
  if (is_sending) return;
  is_sending = true;
  send_timers(format, arguments);
  is_sending = false;
}

EXPORT int vsnprintf(char *text, size_t size, const char *format, va_list arguments) {
  FIND_NEXT(vsnprintf);
  watch_format(format, arguments);
  return next(text, size, format, arguments);
}

EXPORT int __vsnprintf_chk(char *text, size_t size, int level, size_t capacity, const char *format,
                           va_list arguments) {
  FIND_NEXT(__vsnprintf_chk);
  watch_format(format, arguments);
  return next(text, size, level, capacity, format, arguments);
}

EXPORT int vfprintf(FILE *file, const char *format, va_list arguments) {
  FIND_NEXT(vfprintf);
  watch_format(format, arguments);
  return next(file, format, arguments);
}

EXPORT int __vfprintf_chk(FILE *file, int level, const char *format, va_list arguments) {
  FIND_NEXT(__vfprintf_chk);
  watch_format(format, arguments);
  return next(file, level, format, arguments);
}
