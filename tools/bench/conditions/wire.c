/* Carries IP packets between four tun devices: those of three machines, and that of the clients.
 *
 *     wire CONTROL DESCRIPTOR DESCRIPTOR DESCRIPTOR DESCRIPTOR
 *
 * Host i has an address that ends in i + 1. CONTROL is a file with a `struct control`, which may change at any time. It
 * applies to each link between two machines. The clients' links are perfect.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <math.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#define HOSTS 4
#define CLIENTS 3
#define QUEUE_SECONDS 0.05 /* a link drops the packets that would wait longer */
#define LAST_BYTE_OF_DESTINATION 19

struct control {
    double delay_seconds, loss, bytes_per_second; /* a rate of 0 is unlimited */
};

struct packet {
    struct packet *next;
    double due_at;
    int size;
    char data[];
};

static struct link {
    struct packet *first, *last;
    double busy_until;
} links[HOSTS][HOSTS];

static struct pollfd hosts[HOSTS];

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void enqueue(struct link *link, struct control control, const unsigned char *data, int size) {
    double time = now();
    if (drand48() < control.loss || link->busy_until > time + QUEUE_SECONDS) return;
    link->busy_until = fmax(link->busy_until, time) + (control.bytes_per_second ? size / control.bytes_per_second : 0);
    struct packet *packet = malloc(sizeof *packet + size);
    *packet = (struct packet){NULL, link->busy_until + control.delay_seconds, size};
    memcpy(packet->data, data, size);
    *(link->first ? &link->last->next : &link->first) = packet;
    link->last = packet;
}

/* Deliver the packets that are due, and return when the next one is. */
static double deliver(struct link *link, int to) {
    struct packet *packet;
    while ((packet = link->first) && packet->due_at <= now()) {
        (void)!write(hosts[to].fd, packet->data, packet->size);
        link->first = packet->next;
        free(packet);
    }
    return packet ? packet->due_at : INFINITY;
}

int main(int argc, char **argv) {
    if (argc != 2 + HOSTS) return 2;
    struct control *control = mmap(NULL, sizeof *control, PROT_READ, MAP_SHARED, open(argv[1], O_RDONLY), 0);
    if (control == MAP_FAILED) return 1;
    for (int host = 0; host < HOSTS; host++) hosts[host] = (struct pollfd){atoi(argv[2 + host]), POLLIN, 0};
    for (unsigned char data[65536];;) {
        double wake_at = now() + 0.5;
        for (int from = 0; from < HOSTS; from++)
            for (int to = 0; to < HOSTS; to++) wake_at = fmin(wake_at, deliver(&links[from][to], to));
        ppoll(hosts, HOSTS, &(struct timespec){0, fmax(0, wake_at - now()) * 1e9}, NULL);
        for (int from = 0, size; from < HOSTS; from++)
            while (hosts[from].revents && (size = read(hosts[from].fd, data, sizeof data)) > 0) {
                int to = data[LAST_BYTE_OF_DESTINATION] - 1, is_near = from == CLIENTS || to == CLIENTS;
                if (data[0] >> 4 == 4 && 0 <= to && to < HOSTS)
                    enqueue(&links[from][to], is_near ? (struct control){0, 0, 0} : *control, data, size);
            }
    }
}
