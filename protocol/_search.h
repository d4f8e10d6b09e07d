/* The inner loops of similarity search. `node/search/sign_codes.py` describes the layout of its codes.

   Each half of a code byte indexes a table of 16 bytes, which fits in a register, so that one shuffle looks up many rows. */

#include <sys/uio.h>
#if defined(__x86_64__)
#include <immintrin.h>
#elif defined(__aarch64__)
#include <arm_neon.h>
#endif

#define GROUP_ROWS 32
#define PLANE_BYTES 96 /* Table entries are below 128, so two of them fit in a byte and a row's sum in 16 bits. */
#define GROUP_BYTES (GROUP_ROWS * PLANE_BYTES)
#define TABLE_BYTES 32 /* For the low and then the high half of a byte. */

static void sum_group_baseline(const uint8_t *codes, const uint8_t *tables, uint16_t *sums) {
#if defined(__aarch64__)
    uint16x8_t totals[4] = {0};
    for (int i = 0; i < PLANE_BYTES; i++, tables += TABLE_BYTES)
        for (int half = 0; half < 2; half++, codes += 16) {
            uint8x16_t bytes = vld1q_u8(codes);
            uint8x16_t both = vqtbl1q_u8(vld1q_u8(tables), bytes & 15) + vqtbl1q_u8(vld1q_u8(tables + 16), bytes >> 4);
            totals[2 * half] = vaddw_u8(totals[2 * half], vget_low_u8(both));
            totals[2 * half + 1] = vaddw_high_u8(totals[2 * half + 1], both);
        }
#else
    uint16_t totals[GROUP_ROWS] = {0};
    for (int i = 0; i < PLANE_BYTES; i++, tables += TABLE_BYTES)
        for (int row = 0; row < GROUP_ROWS; row++, codes++) totals[row] += tables[*codes & 15] + tables[16 + (*codes >> 4)];
#endif
    memcpy(sums, totals, sizeof totals);
}

static void (*sum_group_fastest)(const uint8_t *, const uint8_t *, uint16_t *) = sum_group_baseline;

#if defined(__x86_64__)
AVX2 static void sum_group_by_avx2(const uint8_t *codes, const uint8_t *tables, uint16_t *sums) {
    const __m256i zero = _mm256_setzero_si256(), nibble = _mm256_set1_epi8(15);
    __m256i first = zero, second = zero;
    for (int i = 0; i < PLANE_BYTES; i++, tables += TABLE_BYTES, codes += GROUP_ROWS) {
        __builtin_prefetch(codes + GROUP_BYTES);
        __m256i bytes = _mm256_loadu_si256((const __m256i *)codes);
        __m256i low = _mm256_broadcastsi128_si256(_mm_loadu_si128((const __m128i *)tables));
        __m256i high = _mm256_broadcastsi128_si256(_mm_loadu_si128((const __m128i *)(tables + 16)));
        __m256i both = _mm256_add_epi8(
            _mm256_shuffle_epi8(low, bytes & nibble), _mm256_shuffle_epi8(high, _mm256_srli_epi16(bytes, 4) & nibble)
        );
        first = _mm256_add_epi16(first, _mm256_unpacklo_epi8(both, zero));   /* Rows 0 to 7 and 16 to 23. */
        second = _mm256_add_epi16(second, _mm256_unpackhi_epi8(both, zero)); /* Rows 8 to 15 and 24 to 31. */
    }
    _mm256_storeu_si256((__m256i *)sums, _mm256_permute2x128_si256(first, second, 0x20));
    _mm256_storeu_si256((__m256i *)(sums + 16), _mm256_permute2x128_si256(first, second, 0x31));
}
#endif

static void choose_fastest_scan(void) {
#if defined(__x86_64__)
    if (has_avx2()) sum_group_fastest = sum_group_by_avx2;
#endif
}

/* The caller passes under 1 ms of work at a time, so this keeps the GIL. */
static PyObject *scan_codes(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    Py_buffer views[3];
    if (!check_arg_count("scan_codes", count, 3)) return NULL;
    struct buffer_spec specs[] = {
        {args[0], "codes", PyBUF_SIMPLE, -1}, {args[1], "tables", PyBUF_SIMPLE, PLANE_BYTES * TABLE_BYTES},
        {args[2], "totals", PyBUF_WRITABLE, -1},
    };
    if (!acquire_buffers(specs, views, 3)) return NULL;
    Py_ssize_t groups = views[0].len / GROUP_BYTES;
    if (views[0].len % GROUP_BYTES || views[2].len != 4 * GROUP_ROWS * groups)
        PyErr_Format(PyExc_ValueError, "codes of %zd bytes do not match totals of %zd", views[0].len, views[2].len);
    else
        for (Py_ssize_t group = 0; group < groups; group++) {
            uint16_t sums[GROUP_ROWS];
            f32 *totals = (f32 *)views[2].buf + group * GROUP_ROWS;
            sum_group_fastest((const uint8_t *)views[0].buf + group * GROUP_BYTES, views[1].buf, sums);
            for (int row = 0; row < GROUP_ROWS; row++) totals[row] = 2 * totals[row] + sums[row];
        }
    release(views, 3);
    if (PyErr_Occurred()) return NULL;
    Py_RETURN_NONE;
}

/* Return the bytes of an extent, None if they are not all in the page cache, or NULL with an exception set. */
static PyObject *read_cached_extent(int64_t descriptor, int64_t offset, int64_t bytes) {
#ifdef RWF_NOWAIT
    PyObject *data = PyBytes_FromStringAndSize(NULL, bytes);
    if (!data || preadv2(descriptor, &(struct iovec){PyBytes_AsString(data), bytes}, 1, offset, RWF_NOWAIT) == bytes)
        return data;
    Py_DECREF(data);
#endif
    return Py_NewRef(Py_None);
}

static PyObject *read_cached(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    Py_buffer view;
    int64_t extent[3];
    if (!check_arg_count("read_cached", count, 1) || PyObject_GetBuffer(args[0], &view, PyBUF_SIMPLE)) return NULL;
    Py_ssize_t extents = view.len / sizeof extent;
    PyObject *found = PyList_New(extents);
    /* RWF_NOWAIT still submits a read for a missing page, and many of those block once the device's queue is full. */
    int has_missed = 0;
    for (Py_ssize_t i = 0; found && i < extents; i++) {
        memcpy(extent, (const char *)view.buf + i * sizeof extent, sizeof extent);
        int64_t descriptor = extent[0], offset = extent[1], bytes = extent[2];
        int is_valid = descriptor >= 0 && descriptor <= INT_MAX && offset >= 0 && bytes >= 1 && bytes <= INT_MAX;
        PyObject *data = is_valid && !has_missed ? read_cached_extent(descriptor, offset, bytes) : Py_NewRef(Py_None);
        has_missed |= is_valid && data == Py_None;
        if (!data || PyList_SetItem(found, i, data)) Py_CLEAR(found);
    }
    release(&view, 1);
    return found;
}
