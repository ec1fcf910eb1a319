/* The log, the progress, and how the run has ended. protocol.py declares the events, which are
 * lines of JSON, and the rows of numbers. */
#include "program.h"

#include <execinfo.h>
#include <fcntl.h>
#include <inttypes.h>
#include <signal.h>
#include <stdarg.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/time.h>
#include <time.h>
#include <ucontext.h>
#include <unistd.h>

int __real_open(const char *path, int flags, mode_t mode);
int __real_setrlimit(int resource, const struct rlimit *limit);
int ncclGetVersion(int *version);
extern char etext; /* the end of this program's code */

enum { MAX_FRAMES = 32, TICKS_PER_S = 10, SIGNAL_STACK_BYTES = 1 << 20, PAGE_BYTES = 4096 };
enum { MAX_LOG_BYTES = 256 << 20, OUTPUT_BUFFER_BYTES = 1 << 16 };

static FILE *events, *rows;
static int memory_status;
static size_t logged;
/* A crash or a spin interrupts a fiber. This is where. */
static void *interrupted_at;

/* ---- The log. All ranks write to one stream, so each line gets the number of its process. ---- */

static ssize_t write_log(UNUSED void *cookie, const char *text, size_t size) {
  static bool is_within_line;
  for (const char *line = text, *end; line < text + size && logged < MAX_LOG_BYTES; line = end) {
    const char *newline = memchr(line, '\n', text + size - line);
    end = newline ? newline + 1 : text + size;
    if (line == newline && !is_within_line) continue;
    if (!is_within_line)
      dprintf(STDERR_FILENO, "%" PRId64 " ", self ? number_of(self->process) : -1);
    logged += __real_write(STDERR_FILENO, line, end - line);
    is_within_line = !newline;
  }
  return size;
}

/* This comes before the library's constructors, which remember stdout. */
__attribute__((constructor(101))) static void redirect_log(void) {
  stdout = stderr = fopencookie(NULL, "w", (cookie_io_functions_t){.write = write_log});
  setvbuf(stdout, NULL, _IONBF, 0);
}

/* ---- Events ---- */

/* The first rank to run also initializes what all ranks share, so a later one is more typical. */
void note_allocation(uintptr_t caller, size_t depth, size_t size) {
  if (number_of(self->process) != settings.nranks / 2) return;
  fprintf(events, "{\"event\":\"allocation\",\"caller\":%" PRIuPTR ",\"depth\":%zu,\"size\":%zu}\n",
          caller, depth, size);
}

static int64_t rss_bytes(void) {
  char text[128] = {0};
  if (pread(memory_status, text, sizeof text - 1, 0) <= 0) return 0;
  return strtoll(strchr(text, ' '), NULL, 10) * PAGE_BYTES;
}

/* Frames in shared libraries, such as libc, are left out. */
void write_frames(FILE *json, void *const *frames, int count) {
  fprintf(json, "\"frames\":[");
  for (int index = 0, written = 0; index < count; index++)
    if (frames[index] && (char *)frames[index] < &etext)
      fprintf(json, "%s%" PRIuPTR, written++ ? "," : "", (uintptr_t)frames[index]);
  fprintf(json, "]");
}

static void write_stack(struct fiber *fiber, bool is_first) {
  void *frames[MAX_FRAMES];
  fprintf(events, "%s{\"process\":%" PRId64 ",", is_first ? "" : ",", number_of(fiber->process));
  int count = fiber == self ? backtrace(frames, MAX_FRAMES) : stack_of(fiber, frames, MAX_FRAMES);
  int first = 0;
  for (int index = 0; index < count; index++)
    if (frames[index] == interrupted_at) first = index;
  write_frames(events, frames + first, count - first);
  fprintf(events, "}");
}

/* A rank that joins a thread waits for whatever that thread waits for. */
static struct fiber *reported_fiber(const struct process *process) {
  struct fiber *fiber = process->fiber;
  bool is_joining = fiber && fiber->state == WAITING && fiber->awaited_thread;
  return is_joining ? fiber->awaited_thread : fiber;
}

/* Writes the stack of the running fiber, or else those of one rank and one root for each reason to
 * wait. */
static void write_stacks(bool has_running_fiber) {
  bool is_written[2][FOR_THREAD + 1] = {0}, is_first = true;
  fprintf(events, ",\"stacks\":[");
  if (has_running_fiber) write_stack(self, true);
  for (struct process *process = processes; !has_running_fiber && process < store_process();
       process++) {
    struct fiber *fiber = reported_fiber(process);
    if (!fiber || (fiber->state != WAITING && fiber->state != SLEEPING)) continue;
    if (is_written[is_rank(process)][fiber->wait]) continue;
    is_written[is_rank(process)][fiber->wait] = true;
    write_stack(fiber, is_first);
    is_first = false;
  }
  fprintf(events, "]");
}

static void write_rows(void) {
  for (struct process *process = processes; process <= store_process(); process++) {
    struct fiber *fiber = reported_fiber(process);
    int64_t row[] = {
        process->messages,
        process->bytes,
        process->connections,
        process->chain,
        process->peak_descriptors,
        process->dropped_syns,
        process->cpu,
        process->in_socket_calls,
        process->first_connect_at,
        process->formed_at,
        process->bootstrapped_at,
        process->finished_at,
        fiber ? fiber->now : 0,
        fiber ? fiber->state : NOT_STARTED,
        fiber ? fiber->wait : FOR_NOTHING,
        fiber && fiber->awaited ? number_of(fiber->awaited) : -1,
        process->neighbour ? number_of(process->neighbour) : -1,
        process->requests,
    };
    fwrite(row, sizeof row, 1, rows);
  }
  fflush(rows);
}

void end_run(const char *outcome, const char *format, ...) {
  setitimer(ITIMER_PROF, &(struct itimerval){0}, NULL);
  bool has_running_fiber = self && self->process != store_process();
  int version = 0;
  ncclGetVersion(&version);
  fprintf(events, "\n{\"event\":\"ended\",\"outcome\":\"%s\",\"version\":%d,", outcome, version);
  fprintf(events, "\"process\":%" PRId64 ",", self ? number_of(self->process) : -1);
  va_list arguments;
  va_start(arguments, format);
  vfprintf(events, format, arguments);
  va_end(arguments);
  fprintf(events, ",\"rss_bytes\":%" PRId64, rss_bytes());
  fprintf(events, ",\"cpu_s\":%.6f", (double)clock() / CLOCKS_PER_SEC);
  fprintf(events, ",\"has_unfollowed_loop\":%s", has_unfollowed_loop ? "true" : "false");
  fprintf(events, ",\"is_log_full\":%s", logged >= MAX_LOG_BYTES ? "true" : "false");
  write_samples(events);
  if (processes) write_rows();
  if (strcmp(outcome, "finished") == 0)
    write_tables(events);
  else if (processes)
    write_stacks(has_running_fiber);
  fprintf(events, "}\n");
  fflush(events);
  _exit(0);
}

void end_unsupported(const char *what) { end_run("unsupported", "\"what\":\"%s\"", what); }

/* The placeholder of a function that nobody defines calls this. See placeholders.py. */
void emucoll_report_missing(const char *function) {
  end_run("missing-function", "\"what\":\"%s\"", function);
}

/* ---- Signals ---- */

static greg_t *registers_of(void *context) { return ((ucontext_t *)context)->uc_mcontext.gregs; }

static bool has_overflowed(void *context) {
  return self && self->stack_pointer && is_beyond_stack((void *)registers_of(context)[REG_RSP]);
}

static void report_crash(int number, UNUSED siginfo_t *info, void *context) {
  interrupted_at = (void *)registers_of(context)[REG_RIP];
  end_run(has_overflowed(context) ? "stack-overflow" : "crash", "\"code\":%d", number);
}

/* The timer counts CPU time, so that a busy machine does not make a rank seem to spin. */
static void tick(UNUSED int number, UNUSED siginfo_t *info, void *context) {
  static uint64_t last_count;
  static int64_t idle_ticks;
  int saved_errno = errno;
  idle_ticks = self && progress + switches == last_count ? idle_ticks + 1 : 0;
  last_count = progress + switches;
  interrupted_at = (void *)registers_of(context)[REG_RIP];
  if (has_overflowed(context)) end_run("stack-overflow", "\"code\":0");
  if (idle_ticks >= settings.spin_s * TICKS_PER_S) end_run("spin", "\"code\":0");
  int64_t memory = rss_bytes(), messages = 0, bytes = 0;
  if (memory > settings.max_rss_bytes) end_run("memory", "\"code\":0");
  /* Some ranks stand for all, since adding up all of them would take too long. */
  int64_t stride = settings.nranks / 1024 + 1;
  for (int64_t rank = 0; rank < settings.nranks; rank += stride) {
    messages += processes[rank].messages * stride;
    bytes += processes[rank].bytes * stride;
  }
  char line[256];
  int length = snprintf(line, sizeof line,
                        "{\"event\":\"progress\",\"started\":%" PRId64 ",\"formed\":%" PRId64
                        ",\"messages\":%" PRId64 ",\"bytes\":%" PRId64 "}\n",
                        started_ranks, formed_ranks, messages, bytes);
  /* A survey's events are buffered, and this line could land in the middle of one. */
  if (!settings.surveys) __real_write(settings.events_fd, line, length);
  errno = saved_errno;
}

static void handle(int number, void (*handler)(int, siginfo_t *, void *), int flags) {
  struct sigaction action = {.sa_sigaction = handler, .sa_flags = SA_SIGINFO | SA_ONSTACK | flags};
  sigaction(number, &action, NULL);
}

void set_up_reporting(void) {
  /* The buffers exist beforehand, because a crash may have damaged the heap. */
  static char event_buffer[OUTPUT_BUFFER_BYTES], row_buffer[OUTPUT_BUFFER_BYTES];
  static char signal_stack[SIGNAL_STACK_BYTES];
  events = fdopen(settings.events_fd, "w");
  rows = fdopen(settings.rows_fd, "w");
  setvbuf(events, event_buffer, _IOFBF, sizeof event_buffer);
  setvbuf(rows, row_buffer, _IOFBF, sizeof row_buffer);
  memory_status = __real_open("/proc/self/statm", O_RDONLY, 0);
  /* The first backtrace loads libgcc, which a signal handler must not do. */
  void *frame;
  backtrace(&frame, 1);
  sigaltstack(&(stack_t){.ss_sp = signal_stack, .ss_size = sizeof signal_stack}, NULL);
  const int crashes[] = {SIGSEGV, SIGBUS, SIGABRT, SIGFPE, SIGILL, SIGTRAP};
  for (size_t index = 0; index < sizeof crashes / sizeof *crashes; index++)
    handle(crashes[index], report_crash, SA_RESETHAND);
  handle(SIGPROF, tick, SA_RESTART);
  /* A crash leaves no core file, and the program does not outlive emucoll. */
  __real_setrlimit(RLIMIT_CORE, &(struct rlimit){0, 0});
  prctl(PR_SET_PDEATHSIG, SIGKILL);
}

void start_ticking(void) {
  struct timeval interval = {0, 1000000 / TICKS_PER_S};
  setitimer(ITIMER_PROF, &(struct itimerval){interval, interval}, NULL);
}

/* A library that exits would otherwise end all ranks without a word. */
void __wrap_exit(int code) { end_run("exit", "\"code\":%d", code); }
