/* A TCP proxy with the limits of a function's link and of an object store in a cloud.
 *
 *   throttle HOST PORT LINK_RATE CONNECTION_RATE LATENCY
 *
 * Listens on a free port of 127.0.0.1 and prints it. The rates are bytes per second in each direction, for all
 * connections together and for each one, and may be `inf`. A response begins LATENCY seconds after the end of its
 * request, or later if the real store takes longer.
 * Two threads per connection move pages with splice(2), so that the proxy adds little CPU load.
 * Runs until it is killed, or until its standard input is closed: it cannot outlive the process that started it.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <netdb.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum { CHUNK = 256 * 1024 }; /* bytes moved per clock check; also the token bucket's capacity */

/* TLS 1.3's Finished message takes up to 80 bytes, and any signed request far more. */
enum { SHORTEST_REQUEST = 100 };

static double latency, connection_rate;
static struct addrinfo *upstream;

typedef struct {
    int client, server;
    atomic_int users; /* threads still running; the last one closes the sockets */
    _Atomic double response_due; /* in the past unless a request has just been forwarded */
} Pair;

/* `free_at` is when all tokens taken so far will have been earned: a bucket of one chunk, kept as a time. */
typedef struct {
    pthread_mutex_t lock;
    double rate, free_at;
} Bucket;

enum { TO_STORE, FROM_STORE };

static Bucket link_buckets[2] = {{.lock = PTHREAD_MUTEX_INITIALIZER}, {.lock = PTHREAD_MUTEX_INITIALIZER}};

typedef struct {
    Pair *pair;
    int from, to;
    int way;
} Direction;

static void die(const char *what) {
    perror(what);
    exit(1);
}

static double now(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec + t.tv_nsec / 1e9;
}

static void sleep_until(double when) {
    if (when <= now()) return;
    struct timespec t = {.tv_sec = (time_t)when, .tv_nsec = (long)((when - (time_t)when) * 1e9)};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &t, NULL) == EINTR) {}
}

/* Take tokens and return the time at which the bytes may be forwarded. */
static double take(Bucket *bucket, double bytes, double t) {
    pthread_mutex_lock(&bucket->lock);
    if (bucket->free_at < t - CHUNK / bucket->rate) bucket->free_at = t - CHUNK / bucket->rate;
    double free_at = bucket->free_at += bytes / bucket->rate;
    pthread_mutex_unlock(&bucket->lock);
    return free_at;
}

static void *forward(void *argument) {
    Direction direction = *(Direction *)argument;
    free(argument);
    int pipe_fd[2];
    if (pipe2(pipe_fd, O_CLOEXEC)) die("pipe");
    fcntl(pipe_fd[1], F_SETPIPE_SZ, CHUNK);
    Bucket own = {PTHREAD_MUTEX_INITIALIZER, connection_rate, now()};
    for (bool is_hello = true;; is_hello = false) {
        ssize_t got = splice(direction.from, NULL, pipe_fd[1], NULL, CHUNK, SPLICE_F_MOVE);
        if (got < 0 && errno == EINTR) continue;
        if (got <= 0) break;
        if (direction.way == FROM_STORE) sleep_until(direction.pair->response_due);
        double t = now(), link_free_at = take(&link_buckets[direction.way], got, t);
        sleep_until(take(&own, got, t));
        sleep_until(link_free_at);
        /* Within a region, a handshake takes about a millisecond: the latency is the store's work on a request. */
        if (direction.way == TO_STORE && !is_hello && got >= SHORTEST_REQUEST)
            direction.pair->response_due = now() + latency;
        while (got > 0) {
            ssize_t sent = splice(pipe_fd[0], NULL, direction.to, NULL, got, SPLICE_F_MOVE);
            if (sent < 0 && errno == EINTR) continue;
            if (sent <= 0) goto end;
            got -= sent;
        }
    }
end:
    close(pipe_fd[0]);
    close(pipe_fd[1]);
    shutdown(direction.to, SHUT_WR);
    if (atomic_fetch_sub(&direction.pair->users, 1) == 1) {
        close(direction.pair->client);
        close(direction.pair->server);
        free(direction.pair);
    }
    return NULL;
}

static void start_forward(Pair *pair, int from, int to, int way) {
    Direction *direction = malloc(sizeof *direction);
    pthread_t thread;
    if (!direction) die("malloc");
    *direction = (Direction){pair, from, to, way};
    if (pthread_create(&thread, NULL, forward, direction)) die("pthread_create");
    pthread_detach(thread);
}

static void *accept_all(void *argument) {
    int listener = *(int *)argument, one = 1;
    for (;;) {
        int client = accept4(listener, NULL, NULL, SOCK_CLOEXEC);
        if (client < 0) continue;
        int server = socket(upstream->ai_family, SOCK_STREAM | SOCK_CLOEXEC, 0);
        if (server < 0 || connect(server, upstream->ai_addr, upstream->ai_addrlen)) {
            close(client);
            if (server >= 0) close(server);
            continue;
        }
        setsockopt(client, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one);
        setsockopt(server, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one);
        /* Hundreds of autotuned buffers would exhaust the kernel's TCP memory, and stall every connection. */
        int buffer = 2 * CHUNK;
        setsockopt(server, SOL_SOCKET, SO_RCVBUF, &buffer, sizeof buffer);
        setsockopt(client, SOL_SOCKET, SO_SNDBUF, &buffer, sizeof buffer);
        Pair *pair = malloc(sizeof *pair);
        if (!pair) die("malloc");
        pair->client = client, pair->server = server;
        atomic_init(&pair->users, 2);
        atomic_init(&pair->response_due, 0);
        start_forward(pair, client, server, TO_STORE);
        start_forward(pair, server, client, FROM_STORE);
    }
    return NULL;
}

int main(int argc, char **argv) {
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM};
    if (argc != 6 || atof(argv[3]) <= 0 || atof(argv[4]) <= 0) {
        fputs("usage: throttle HOST PORT LINK_RATE CONNECTION_RATE LATENCY\n", stderr);
        return 2;
    }
    link_buckets[TO_STORE].rate = link_buckets[FROM_STORE].rate = atof(argv[3]);
    connection_rate = atof(argv[4]);
    latency = atof(argv[5]);
    signal(SIGPIPE, SIG_IGN);
    if (getaddrinfo(argv[1], argv[2], &hints, &upstream)) die("getaddrinfo");

    int listener = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    socklen_t length = sizeof address;
    if (listener < 0 || bind(listener, (struct sockaddr *)&address, length) || listen(listener, 128) ||
        getsockname(listener, (struct sockaddr *)&address, &length))
        die("listen");
    printf("%d\n", ntohs(address.sin_port));
    fflush(stdout);

    pthread_t thread;
    if (pthread_create(&thread, NULL, accept_all, &listener)) die("pthread_create");
    char byte;
    while (read(0, &byte, 1) > 0) {}
    return 0;
}
