/* Lets only as many ranks compute at a time as there are cores. Without that, the few dozen
 * processes of --real one would make the machine unusable for anything else.
 *
 * A turn is a datagram in a pair of sockets that all ranks share. The main thread has one during a
 * call of the library, except while it sleeps for a peer. It may also wait in ways that are not
 * seen here, so reading has a timeout, after which a rank goes on without a turn. */
#include "standin.h"

#include <stdlib.h>
#include <unistd.h>

static __thread int giving_end = -1;

void standin_take_turn(void) {
  const char *ends = getenv("EMUCOLL_STANDIN_TURNS");
  int taking, giving;
  char turn;
  if (ends && sscanf(ends, "%d,%d", &taking, &giving) == 2 && read(taking, &turn, 1) == 1)
    giving_end = giving;
}

void standin_end_turn(void) {
  if (giving_end >= 0 && write(giving_end, "", 1) == 1) giving_end = -1;
}
