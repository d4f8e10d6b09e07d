/* A thread pool with reusable scratch memory. Only one thread may use a pool at a time. */

#pragma once

#include <stdint.h>

enum { THREADS_MAX = 256 };

typedef struct Pool Pool;

/* Runs task number `index` of `job`. `thread` is below `pool_threads`, and no two running tasks share it. */
typedef void Task(const void *job, int index, int thread);

/* Create a pool of up to `threads` threads, including the caller. Returns NULL if memory is exhausted. */
Pool *pool_create(int threads);
void pool_destroy(Pool *pool);
int pool_threads(const Pool *pool);

/* Run tasks 0 to `count` - 1 in any order and wait for all of them. */
void pool_run(Pool *pool, Task *task, const void *job, int count);

/* Point `parts` at `count` uninitialized buffers that last until the next call. Returns 0 if memory is exhausted. */
int pool_reserve(Pool *pool, int count, const int64_t *sizes, void **parts);
