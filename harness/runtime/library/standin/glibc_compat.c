/* An archive that was compiled against glibc 2.38 or later, as Debian 13's was, imports these
 * names. They differ from the older functions only in accepting binary numbers such as 0b101. */
#include "standin.h"

#include <stdarg.h>
#include <stdlib.h>

#if !__GLIBC_PREREQ(2, 38)

EXPORT long __isoc23_strtol(const char *text, char **end, int base) {
  return strtol(text, end, base);
}

EXPORT long long __isoc23_strtoll(const char *text, char **end, int base) {
  return strtoll(text, end, base);
}

EXPORT unsigned long __isoc23_strtoul(const char *text, char **end, int base) {
  return strtoul(text, end, base);
}

EXPORT unsigned long long __isoc23_strtoull(const char *text, char **end, int base) {
  return strtoull(text, end, base);
}

EXPORT int __isoc23_sscanf(const char *text, const char *format, ...) {
  va_list arguments;
  va_start(arguments, format);
  int matched = vsscanf(text, format, arguments);
  va_end(arguments);
  return matched;
}

EXPORT int __isoc23_fscanf(FILE *file, const char *format, ...) {
  va_list arguments;
  va_start(arguments, format);
  int matched = vfscanf(file, format, arguments);
  va_end(arguments);
  return matched;
}

#endif
