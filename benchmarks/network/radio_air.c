/* One shared radio channel between tap devices, with delay, jitter, loss, power saving and a path MTU.
 *
 * The arguments are the file descriptors of the taps. Device N has the MAC address 02:00:00:00:00:N. Each line on standard
 * input sets the channel's parameters, and is answered with the number of bytes sent so far. Times are in milliseconds.
 */
#define _GNU_SOURCE
#include <math.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum {
    DEVICES_MAX = 255,
    ETHERNET_HEADER_BYTES = 14,
    READS_MAX = 16,  /* Per device and turn. */
    AWAKE_MS = 100,  /* A device that saves power dozes after this much silence. */
    BURST_MS = 2,    /* Frames that are sent together share their jitter. */
};

typedef struct Frame {
    struct Frame *next;
    double arrives_at;
    int size;
    unsigned char data[];
} Frame;

typedef struct {
    Frame *head, *tail; /* A radio does not reorder frames. */
    double active_at, wake_phase, jitter, jitter_at;
} Device;

static struct {
    double delay, jitter, tail, loss, multicast_loss, mbit, hops, doze, mtu, queue, down_mbit;
} channel;
static Device devices[DEVICES_MAX + 1];
static struct pollfd inputs[DEVICES_MAX + 1]; /* The first is standard input. */
static int device_count;
static double free_at[2]; /* The shared channel, and the downlink if there is one. */
static long long sent_bytes;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1e3 + time.tv_nsec / 1e6;
}

static void enqueue(Device *device, const unsigned char *data, int size, double arrives_at) {
    Frame *frame = malloc(sizeof *frame + size);
    *frame = (Frame){.arrives_at = arrives_at, .size = size};
    memcpy(frame->data, data, size);
    if (device->head) device->tail->next = frame;
    else device->head = frame;
    device->tail = frame;
}

static void transmit(Device *sender, const unsigned char *data, int size) {
    if (size - ETHERNET_HEADER_BYTES > channel.mtu) return;
    double time = now();
    sender->active_at = time;
    sent_bytes += size;
    int is_down = channel.down_mbit && sender != &devices[1];
    if (free_at[is_down] - time > channel.queue) return;
    double sent_at = fmax(free_at[is_down], time) + channel.hops * size * 8e-3 / (is_down ? channel.down_mbit : channel.mbit);
    free_at[is_down] = sent_at;
    if (time - sender->jitter_at > BURST_MS) {
        sender->jitter_at = time;
        sender->jitter = channel.jitter * (2 * drand48() - 1) - channel.tail * log((1 - drand48()) * (1 - drand48()));
    }
    int is_multicast = data[0] & 1;
    double loss = is_multicast ? fmax(channel.loss, channel.multicast_loss) : channel.loss;
    for (int to = 1; to <= device_count; to++) {
        int is_addressed = is_multicast ? &devices[to] != sender : to == data[5];
        if (is_addressed && drand48() >= loss) enqueue(&devices[to], data, size, sent_at + channel.delay + sender->jitter);
    }
}

static double next_delivery(const Device *device) {
    if (!device->head) return INFINITY;
    double time = device->head->arrives_at;
    if (!channel.doze || time <= device->active_at + AWAKE_MS) return time;
    return (ceil(time / channel.doze - device->wake_phase) + device->wake_phase) * channel.doze;
}

static void deliver(Device *device, int tap) {
    while (next_delivery(device) <= now()) {
        Frame *frame = device->head;
        int is_received = write(tap, frame->data, frame->size) > 0;
        if (is_received && !(frame->data[0] & 1)) device->active_at = now();
        device->head = frame->next;
        free(frame);
    }
}

static void read_command(void) {
    char line[400] = {0};
    if (read(STDIN_FILENO, line, sizeof line - 1) <= 0) exit(0);
    sscanf(line, "%lf %lf %lf %lf %lf %lf %lf %lf %lf %lf %lf", &channel.delay, &channel.jitter, &channel.tail, &channel.loss,
           &channel.multicast_loss, &channel.mbit, &channel.hops, &channel.doze, &channel.mtu, &channel.queue, &channel.down_mbit);
    printf("%lld\n", sent_bytes);
    fflush(stdout);
}

int main(int argc, char **argv) {
    device_count = argc - 1;
    if (device_count > DEVICES_MAX) return 2;
    srand48(getpid());
    for (int i = 0; i <= device_count; i++) {
        inputs[i] = (struct pollfd){.fd = i ? atoi(argv[i]) : STDIN_FILENO, .events = POLLIN};
        devices[i].wake_phase = drand48();
    }
    for (;;) {
        double next = now() + 1000;
        for (int i = 1; i <= device_count; i++) {
            deliver(&devices[i], inputs[i].fd);
            next = fmin(next, next_delivery(&devices[i]));
        }
        double wait = fmax(0, next - now());
        ppoll(inputs, device_count + 1, &(struct timespec){wait / 1000, fmod(wait, 1000) * 1e6}, NULL);
        if (inputs[0].revents) read_command();
        for (int i = 1; i <= device_count; i++) {
            if (inputs[i].revents & POLLERR) inputs[i].fd = -1;
            for (int reads = 0; inputs[i].revents && reads < READS_MAX; reads++) {
                unsigned char data[2048];
                int size = read(inputs[i].fd, data, sizeof data);
                if (size <= 0) break;
                transmit(&devices[i], data, size);
            }
        }
    }
}
