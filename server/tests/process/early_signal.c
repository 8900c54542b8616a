// Preloaded into a member. Raises $EARLY_SIGNAL as soon as the kernel has its handler.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdlib.h>
#include <unistd.h>

int sigaction(int number, const struct sigaction *action, struct sigaction *old) {
    int (*real)(int, const struct sigaction *, struct sigaction *) = dlsym(RTLD_NEXT, "sigaction");
    int result = real(number, action, old);
    if (action && action->sa_handler != SIG_DFL && number == atoi(getenv("EARLY_SIGNAL"))) {
        kill(getpid(), number);
    }
    return result;
}
