/* What a process reports to emucoll: lines of JSON on a socket, which events.py decodes. */
#include "standin.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

static int channel = -1;
static struct call_count *call_counts;

int standin_open_channel(void) {
  channel = fcntl(STDIN_FILENO, F_DUPFD_CLOEXEC, 3);
  int nothing = open("/dev/null", O_RDONLY);
  dup2(nothing, STDIN_FILENO);
  close(nothing);
  return channel;
}

/* One write for each line, so that the lines of two threads do not mix. */
static void send_line(const char *line, size_t length) {
  while (write(channel, line, length) < 0 && errno == EINTR) continue;
}

void standin_send(const char *format, ...) {
  char line[2048];
  va_list arguments;
  va_start(arguments, format);
  int length = vsnprintf(line, sizeof line - 1, format, arguments);
  va_end(arguments);
  if (length < 0 || length >= (int)sizeof line - 1) return;
  line[length] = '\n';
  send_line(line, length + 1);
}

char *standin_plain_text(char *text) {
  for (char *letter = text; *letter; letter++)
    if (*letter < ' ' || *letter > '~' || *letter == '"' || *letter == '\\') *letter = ' ';
  return text;
}

/* The placeholder of a function that nobody defines calls this. See placeholders.py. */
EXPORT void emucoll_report_missing(const char *function) {
  standin_send("{\"event\":\"missing-function\",\"function\":\"%s\"}", function);
  _exit(1);
}

void count_call(struct call_count *count) {
  if (__atomic_fetch_add(&count->calls, 1, __ATOMIC_RELAXED) > 0) return;
  /* The first call adds the function to the list. */
  count->next = call_counts;
  while (!__atomic_compare_exchange_n(&call_counts, &count->next, count, false, __ATOMIC_SEQ_CST,
                                      __ATOMIC_SEQ_CST))
    continue;
}

/* getrusage would report the peak of the process that has started this one, if that is larger. */
static uint64_t peak_rss_bytes(void) {
  uint64_t kib = 0;
  char line[256];
  FILE *status = fopen("/proc/self/status", "r");
  if (!status) return 0;
  while (fgets(line, sizeof line, status))
    if (strncmp(line, "VmHWM:", 6) == 0) kib = strtoull(line + 6, NULL, 10);
  fclose(status);
  return kib * 1024;
}

void standin_send_usage(void) {
  char *line;
  size_t length;
  FILE *json = open_memstream(&line, &length);
  fprintf(json, "{\"event\":\"usage\",\"peak_rss_bytes\":%" PRIu64 ",", peak_rss_bytes());
  struct timespec cpu;
  clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &cpu);
  fprintf(json, "\"cpu_s\":%.6f,", cpu.tv_sec + cpu.tv_nsec * 1e-9);
  fprintf(json, "\"device_bytes\":%" PRIu64 ",", device_bytes);
  write_traffic(json);
  fprintf(json, ",\"calls\":{");
  for (struct call_count *count = call_counts; count; count = count->next)
    fprintf(json, "\"%s\":%" PRIu64 "%s", count->function, count->calls, count->next ? "," : "");
  fprintf(json, "}}\n");
  fclose(json);
  send_line(line, length);
  free(line);
}

/* NCCL creates its shared memory with mkstemp, and a rank that is killed leaves the file behind.
 * emucoll removes it after the run. */
EXPORT int mkstemp(char *path) {
  FIND_NEXT(mkstemp);
  int fd = next(path);
  const char prefix[] = "/dev/shm/nccl-";
  if (fd >= 0 && strncmp(path, prefix, sizeof prefix - 1) == 0)
    standin_send("{\"event\":\"shared-memory\",\"path\":\"%s\"}", path);
  return fd;
}
