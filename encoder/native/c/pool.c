#include "pool.h"

#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <unistd.h>

/* A forward pass has over a hundred jobs in quick succession, so threads poll briefly before they sleep. */
enum { POLLS_MAX = 400, CACHE_LINE = 64 };

/* Each thread starts with a contiguous share of the tasks, so that its tokens stay in its own cache between jobs. */
typedef struct {
    Pool *pool;
    pthread_t handle;
    int next, end;
} Worker;

struct Pool {
    pthread_mutex_t mutex; /* Guards the job and the workers' shares. */
    pthread_cond_t changed;
    atomic_uint jobs_started, jobs_finished;
    Task *task;
    const void *job;
    int unfinished, is_closing, threads;
    pid_t owner;
    void *scratch;
    int64_t scratch_bytes;
    Worker workers[THREADS_MAX]; /* The first one is the caller. */
};

static void lock(Pool *pool) {
    for (int i = 0; i < POLLS_MAX; i++)
        if (!pthread_mutex_trylock(&pool->mutex)) return;
    pthread_mutex_lock(&pool->mutex);
}

/* Wait until `counter` differs from `seen`. The mutex is held on entry and on return. */
static void await_change(Pool *pool, atomic_uint *counter, unsigned seen) {
    pthread_mutex_unlock(&pool->mutex);
    for (int i = 0; i < POLLS_MAX && *counter == seen; i++) sched_yield();
    lock(pool);
    while (*counter == seen) pthread_cond_wait(&pool->changed, &pool->mutex);
}

/* Take the next task of this thread's share, or steal the last one of another's. Returns -1 if none is left. */
static int claim_task(Pool *pool, int thread) {
    for (int i = 0; i < pool->threads; i++) {
        Worker *worker = &pool->workers[(thread + i) % pool->threads];
        if (worker->next < worker->end) return i ? --worker->end : worker->next++;
    }
    return -1;
}

/* Run tasks until none is left. The mutex is held on entry and on return. */
static void drain(Pool *pool, int thread) {
    for (int index; (index = claim_task(pool, thread)) >= 0;) {
        pthread_mutex_unlock(&pool->mutex);
        pool->task(pool->job, index, thread);
        lock(pool);
        if (--pool->unfinished == 0) {
            pool->jobs_finished++;
            pthread_cond_broadcast(&pool->changed);
        }
    }
}

static void *work(void *argument) {
    Worker *worker = argument;
    Pool *pool = worker->pool;
    lock(pool);
    while (!pool->is_closing) {
        drain(pool, (int)(worker - pool->workers));
        await_change(pool, &pool->jobs_started, pool->jobs_started);
    }
    pthread_mutex_unlock(&pool->mutex);
    return NULL;
}

/* Threads do not survive a fork, and one of them may have held the mutex. */
static int is_forked(const Pool *pool) { return pool->owner != getpid(); }

Pool *pool_create(int threads) {
    Pool *pool = calloc(1, sizeof *pool);
    if (!pool) return NULL;
    pthread_mutex_init(&pool->mutex, NULL);
    pthread_cond_init(&pool->changed, NULL);
    pool->owner = getpid();
    sigset_t all, previous; /* Workers inherit a mask that leaves all signals to the application's threads. */
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &previous);
    lock(pool);
    for (pool->threads = 1; pool->threads < threads && pool->threads < THREADS_MAX; pool->threads++) {
        Worker *worker = &pool->workers[pool->threads];
        worker->pool = pool;
        if (pthread_create(&worker->handle, NULL, work, worker)) break;
    }
    pthread_mutex_unlock(&pool->mutex);
    pthread_sigmask(SIG_SETMASK, &previous, NULL);
    return pool;
}

void pool_destroy(Pool *pool) {
    if (!is_forked(pool)) {
        lock(pool);
        pool->is_closing = 1;
        pool->jobs_started++;
        pthread_cond_broadcast(&pool->changed);
        pthread_mutex_unlock(&pool->mutex);
        for (int i = 1; i < pool->threads; i++) pthread_join(pool->workers[i].handle, NULL);
        pthread_cond_destroy(&pool->changed);
        pthread_mutex_destroy(&pool->mutex);
    }
    free(pool->scratch);
    free(pool);
}

int pool_threads(const Pool *pool) { return pool->threads; }

void pool_run(Pool *pool, Task *task, const void *job, int count) {
    if (pool->threads == 1 || count <= 1 || is_forked(pool)) {
        for (int i = 0; i < count; i++) task(job, i, 0);
        return;
    }
    lock(pool);
    pool->task = task;
    pool->job = job;
    pool->unfinished = count;
    for (int i = 0; i < pool->threads; i++) {
        pool->workers[i].next = (int)((int64_t)count * i / pool->threads);
        pool->workers[i].end = (int)((int64_t)count * (i + 1) / pool->threads);
    }
    pool->jobs_started++;
    pthread_cond_broadcast(&pool->changed);
    drain(pool, 0);
    if (pool->unfinished) await_change(pool, &pool->jobs_finished, pool->jobs_finished);
    pthread_mutex_unlock(&pool->mutex);
}

static int64_t align(int64_t bytes) { return (bytes + CACHE_LINE - 1) / CACHE_LINE * CACHE_LINE; }

int pool_reserve(Pool *pool, int count, const int64_t *sizes, void **parts) {
    int64_t total = 0;
    for (int i = 0; i < count; i++) total += align(sizes[i]);
    if (total > pool->scratch_bytes) {
        void *grown;
        if (total > PTRDIFF_MAX || posix_memalign(&grown, CACHE_LINE, (size_t)total)) return 0;
        free(pool->scratch);
        pool->scratch = grown;
        pool->scratch_bytes = total;
    }
    char *next = pool->scratch;
    for (int i = 0; i < count; i++) {
        parts[i] = next;
        next += align(sizes[i]);
    }
    return 1;
}
