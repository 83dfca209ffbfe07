/* The headers of glibc 2.38 and later redirect jemalloc's calls of strtol to this name, which an older glibc lacks. */

#include <stdlib.h>

__attribute__((visibility("hidden"))) long __isoc23_strtol(const char *text, char **end, int base) {
    return strtol(text, end, base);
}
